package vms

import (
	"context"
	"fmt"
	"maps"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// copies has the copies of one VM, by host. A copy is nil if its host does not respond.
type copies map[string]*metalv1.VM

// findCopies reads a VM from each host that reports it, other than except.
func (c *Controller) findCopies(ctx context.Context, id, except string) (copies, error) {
	found := copies{}
	for _, name := range c.reportersOf(id, except) {
		host, err := atlas.Load(ctx, c.cfg.Store, atlas.Hosts, name)
		switch {
		case err != nil:
			return nil, err
		case host == nil:
			continue
		case !atlas.HostResponds(host):
			found[name] = nil
			continue
		}
		switch seen, err := c.cfg.Connect(host).GetVM(ctx, id); {
		case err == nil:
			found[name] = seen
		case metal.ErrorCode(err) != metalv1.CodeNotFound:
			return nil, reconcile.Expected(fmt.Errorf("find VM %s on host %s: %w", id, name, err))
		}
	}
	return found, nil
}

func (c copies) hosts() []string { return slices.Sorted(maps.Keys(c)) }

// live returns the host whose copy is the VM, or "" if that is in doubt. That is the only copy without
// a lock, or else the source of a migration that both hosts are taking part in. Any other locked copy
// may have been left on a host that was removed by force during a migration.
func (c copies) live() string {
	var unlocked, sources []string
	for host, vm := range c {
		switch {
		case vm == nil:
			return ""
		case vm.Migration == nil:
			unlocked = append(unlocked, host)
		case vm.Migration.Role == metalv1.RoleSource && c.moving(vm.Migration.ID):
			sources = append(sources, host)
		}
	}
	switch {
	case len(unlocked) == 1:
		return unlocked[0]
	case len(unlocked) == 0 && len(sources) == 1:
		return sources[0]
	}
	return ""
}

// moving reports whether both ends of a migration are among the copies.
func (c copies) moving(migration string) bool {
	ends := 0
	for _, vm := range c {
		if vm != nil && vm.Migration != nil && vm.Migration.ID == migration {
			ends++
		}
	}
	return ends == 2
}

// silentHosts returns the hosts that may have the VM and have not reported since the server started,
// other than the VM's.
func (r *run) silentHosts(ctx context.Context) (silent []string, _ error) {
	var hosts []*atlas.Host
	err := r.cfg.Store.View(ctx, func(v store.Reader) (err error) {
		hosts, _, err = atlas.Hosts.List(v, store.Query{})
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("list hosts: %w", err)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, host := range hosts {
		report := r.reports[host.Name]
		reported := report != nil && report.latest != nil
		if host.Name != r.vm.Status.Host && !reported && !r.knownToBeDown(host) {
			silent = append(silent, host.Name)
		}
	}
	return silent, nil
}

// knownToBeDown reports whether host was already down when the server started, or has joined since and
// is not up yet. Such a host must not hold up ordinary work. If it did get VMs that the database lacks,
// the other hosts reveal that; see [atlas.Unaccounted]. A database that is known to be restored cannot
// tell whether a host has been down all along.
func (r *run) knownToBeDown(host *atlas.Host) bool {
	// Restarting the server does not end a wait that has begun.
	awaited := r.difference != nil && slices.Contains(r.difference.Status.Fields, silentField(host.Name))
	if awaited || atlas.HostResponds(host) {
		return false
	}
	downSince := atlas.ReadyCondition(host.Status.Readiness).LastTransitionTime
	downAtStart := downSince.Before(r.started) && !r.vm.Status.Manifest.Restored
	return downAtStart || host.CreatedAt.After(r.started)
}

// awaitOtherHosts returns a reason to wait if a VM that its host lacks may be on another, and the zero
// verdict otherwise. found has the copies to which the VM could not be followed.
func (r *run) awaitOtherHosts(ctx context.Context, found copies) (verdict, error) {
	s := &r.vm.Status
	if len(found) > 0 {
		s.State = atlasv1.StateUnknown
		return waiting(paceFast, reasonHostError,
			`the VM was found on %s, but the server cannot tell that a copy there is the current one; repair the hosts, or remove a stale copy with "metald vm delete"`,
			atlas.Abbreviate(found.hosts(), 5)), r.clearDifference(ctx)
	}
	// A VM that is younger than this process cannot have come from a backup.
	mayExist := s.ID != "" || (r.vm.CreatedAt.Before(r.started) && !r.vm.Deleting() && r.host != nil)
	if !mayExist {
		return verdict{}, nil
	}
	silent, err := r.silentHosts(ctx)
	switch {
	case err != nil || len(silent) == 0:
		return verdict{}, err
	case s.ID == "" || r.vm.Deleting():
		return r.confirmAbsence(ctx, silent)
	}
	s.State = atlasv1.StateUnknown
	return waiting(paceFast, reasonHostUnreachable,
		`host %s does not have the VM, which may be on a host that has not reported: %s; if that host is permanently lost, delete it with --force`,
		s.Host, atlas.Abbreviate(silent, 5)), r.clearDifference(ctx)
}

// confirmAbsence returns a reason to wait unless the operator has decided to create or delete a VM that
// may exist on one of the silent hosts. The decision remains stored until it has been carried out.
func (r *run) confirmAbsence(ctx context.Context, silent []string) (verdict, error) {
	if r.vm.Status.ID != "" {
		r.vm.Status.State = atlasv1.StateUnknown
	}
	finding := unverifiedFinding(r.vm, silent)
	var resolution meta.Resolution
	err := r.update(ctx, func(tx store.Tx, _ *atlas.VM) (err error) {
		resolution, err = differences.Record(tx, finding)
		return err
	})
	if err != nil || resolution == meta.ResolutionEnforce {
		return verdict{}, err
	}
	return waiting(paceFast, reasonHostUnreachable, `%s; to go ahead anyway, run "freehold enforce %s"`, finding.Message, differences.Name(finding.Object)), nil
}

// lost handles a VM that once existed, and that no host has.
func (r *run) lost(ctx context.Context) (verdict, error) {
	r.vm.Status.State = atlasv1.StateLost
	var (
		finding    meta.Finding
		resolution meta.Resolution
	)
	err := r.update(ctx, func(tx store.Tx, vm *atlas.VM) error {
		owned, err := r.ownership(ctx, tx, vm)
		if err != nil {
			return err
		}
		finding = missingFinding(vm, owned)
		resolution, err = differences.Record(tx, finding)
		if err != nil || resolution != meta.ResolutionAccept {
			return err
		}
		deleted, err := tx.Delete(atlas.VMs.Kind.Name, vm.Name, 0)
		if err != nil {
			return err
		}
		vm.Revision = deleted.Revision
		vm.DeletionTimestamp = deleted.DeletionTimestamp
		return finalize(tx, vm)
	})
	if err == nil && resolution == meta.ResolutionAccept {
		err = errSuperseded
	}
	return stalled(paceSlow, reasonLost, `%s; if it moved to a host that the server does not know, join that host; otherwise run "freehold accept %s"`,
		finding.Message, differences.Name(finding.Object)), err
}

// ownership returns why only its owner may delete vm, or "".
func (c *Controller) ownership(ctx context.Context, r store.Reader, vm *atlas.VM) (string, error) {
	if c.cfg.Ownership == nil {
		return "", nil
	}
	return c.cfg.Ownership(ctx, r, vm)
}
