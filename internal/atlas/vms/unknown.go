package vms

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// unknownPoll is how often unknown VMs are examined again. Almost any object can stand in the way of
// an adoption.
const unknownPoll = 5 * time.Second

// unknownVM is a VM on a host that has no reservation there.
type unknownVM struct {
	host string
	seen *metalv1.VM
	// manifest is nil if the VM has none that the server can read.
	manifest *manifest
	// copies includes seen.
	copies copies
}

// reconcileUnknown keeps a difference for each unknown VM of a host, and carries out its resolution.
func (c *Controller) reconcileUnknown(ctx context.Context, name string) (reconcile.Result, error) {
	if name == "" { // the key for the difference of a stored VM
		return reconcile.Result{}, nil
	}
	host, err := c.forgetResolved(ctx, name)
	if err != nil || host == nil || len(host.Status.UnknownVMs) == 0 || !atlas.HostResponds(host) {
		return reconcile.Result{}, err
	}
	// Another host may have the live copy of a VM.
	if early, err := c.awaitReports(ctx); err != nil || early.reason != "" {
		return reconcile.Result{After: reportPoll}, err
	}
	var errs []error
	for _, vm := range host.Status.UnknownVMs {
		errs = append(errs, c.reconcileUnknownVM(ctx, host, vm.ID))
	}
	return reconcile.Result{After: unknownPoll}, errors.Join(errs...)
}

func isUnknown(host *atlas.Host, id string) bool {
	return host != nil && slices.ContainsFunc(host.Status.UnknownVMs, func(vm atlasv1.UnknownVM) bool { return vm.ID == id })
}

// forgetResolved deletes the differences of the VMs that the named host no longer lists as unknown. It
// returns the host, or nil if it does not exist.
func (c *Controller) forgetResolved(ctx context.Context, name string) (host *atlas.Host, _ error) {
	var recorded []*differences.Difference
	err := c.cfg.Store.View(ctx, func(r store.Reader) (err error) {
		if host, err = atlas.Lookup(r, atlas.Hosts, name); err != nil {
			return err
		}
		recorded, _, err = differences.Type.List(r, store.Query{Prefix: differences.Name(atlas.UnknownReference(name, ""))})
		return err
	})
	recorded = slices.DeleteFunc(recorded, func(d *differences.Difference) bool {
		return d.Status.Object.Parent != name || isUnknown(host, d.Status.Object.Name)
	})
	if err != nil || len(recorded) == 0 {
		return host, err
	}
	return host, c.cfg.Store.Update(ctx, func(tx store.Tx) error {
		for _, d := range recorded {
			if err := differences.Clear(tx, d.Status.Object); err != nil {
				return err
			}
		}
		return nil
	})
}

func (c *Controller) reconcileUnknownVM(ctx context.Context, host *atlas.Host, id string) error {
	call, cancel := context.WithTimeout(ctx, hostTimeout)
	defer cancel()
	u, err := c.examine(call, host, id)
	switch {
	case metal.ErrorCode(err) == metalv1.CodeNotFound:
		return nil // the host's next report removes it
	case err != nil:
		return reconcile.Expected(fmt.Errorf("examine VM %s on host %s: %w", id, host.Name, err))
	case tearingDown(&u.seen.Observed):
		return nil
	}
	return errors.Join(c.stopIfReplaced(call, host, u), c.resolveUnknown(ctx, host, u))
}

// stopIfReplaced stops u if it was restored elsewhere before its host joined, and that VM is running. Both guests
// would otherwise use one identity. The disks of u are kept, because they may have later writes.
func (c *Controller) stopIfReplaced(ctx context.Context, host *atlas.Host, u *unknownVM) error {
	if u.manifest == nil || u.manifest.UID == "" || u.seen.Desired.Power == metalv1.PowerStopped {
		return nil
	}
	replaced, err := c.isReplaced(ctx, host, u)
	if !replaced {
		return err
	}
	// With the fence, a later adoption invalidates a late request.
	client := c.cfg.Connect(host).WithFence(metal.NewFence())
	if _, err = client.GetVM(ctx, u.seen.ID); err == nil {
		_, err = client.SetPower(ctx, u.seen.ID, metalv1.PowerStopped)
	}
	if err != nil {
		return reconcile.Expected(fmt.Errorf("stop the replaced VM %s on host %s: %w", u.seen.ID, host.Name, err))
	}
	return nil
}

func (c *Controller) isReplaced(ctx context.Context, host *atlas.Host, u *unknownVM) (bool, error) {
	var twins []*atlas.VM
	err := c.cfg.Store.View(ctx, func(r store.Reader) (err error) {
		twins, err = atlas.FindVMs(r, atlas.ByUID, u.manifest.UID)
		return err
	})
	if err != nil || len(twins) == 0 {
		return false, err
	}
	vm := twins[0]
	id := vm.Annotations[atlasv1.AnnotationID]
	recreated := id != "" && id != u.seen.ID
	if !recreated || !vm.CreatedAt.Before(host.CreatedAt) || vm.Status.State != atlasv1.StateRunning {
		return false, nil
	}
	// The status may come from an outdated database, and u may be the only guest that is left.
	current, err := atlas.Load(ctx, c.cfg.Store, atlas.Hosts, vm.Status.Host)
	if current == nil || !atlas.HostResponds(current) {
		return false, err
	}
	seen, err := c.cfg.Connect(current).GetVM(ctx, id)
	if err != nil {
		return false, reconcile.Expected(fmt.Errorf("read VM %s on host %s: %w", vm.Name, current.Name, err))
	}
	return seen.Observed.State == metalv1.StateRunning, nil
}

// resolveUnknown records the difference of u, and carries out its resolution.
func (c *Controller) resolveUnknown(ctx context.Context, host *atlas.Host, u *unknownVM) error {
	call, cancel := context.WithTimeout(ctx, hostTimeout)
	defer cancel()
	id := u.seen.ID
	var due bool
	err := c.cfg.Store.View(ctx, func(r store.Reader) (err error) {
		due, err = c.needsRecord(ctx, r, u)
		return err
	})
	if err != nil || !due {
		return err
	}
	// Set the fence before reading the resolution, so that a later adoption invalidates a late deletion.
	client := c.cfg.Connect(host).WithFence(metal.NewFence())
	if _, err := client.GetVM(call, id); err != nil {
		return reconcile.Expected(fmt.Errorf("fence VM %s on host %s: %w", id, host.Name, err))
	}
	var resolution meta.Resolution
	err = c.cfg.Store.Update(ctx, func(tx store.Tx) (err error) {
		resolution, err = c.recordUnknown(ctx, tx, u)
		return err
	})
	if err != nil || resolution != meta.ResolutionEnforce {
		return err
	}
	// The difference keeps its resolution until the host no longer reports the VM.
	_, err = client.DeleteVM(call, id)
	if err != nil && metal.ErrorCode(err) != metalv1.CodeNotFound {
		return reconcile.Expected(fmt.Errorf("delete VM %s on host %s: %w", id, host.Name, err))
	}
	return nil
}

func (c *Controller) examine(ctx context.Context, host *atlas.Host, id string) (_ *unknownVM, err error) {
	client, u := c.cfg.Connect(host), &unknownVM{host: host.Name}
	if u.seen, err = client.GetVM(ctx, id); err != nil {
		return nil, err
	}
	if u.seen.ID != id { // it would be adopted with the ID, and so the shared disk, of another VM
		return nil, errors.New("the host has responded with another VM")
	}
	if u.seen.ManifestSequence > 0 {
		stored, err := client.GetManifest(ctx, id)
		if err != nil {
			return nil, err
		}
		u.manifest = decodeManifest(stored.Data)
	}
	if u.copies, err = c.findCopies(ctx, id, host.Name); err != nil {
		return nil, err
	}
	u.copies[host.Name] = u.seen
	return u, nil
}

// needsRecord reports whether the stored difference of u is out of date or has a resolution.
func (c *Controller) needsRecord(ctx context.Context, r store.Reader, u *unknownVM) (bool, error) {
	f, _, err := c.assess(ctx, r, u)
	if err != nil {
		return false, err
	}
	d, err := differences.Lookup(r, atlas.UnknownReference(u.host, u.seen.ID))
	if d == nil {
		return f != nil, err
	}
	return f == nil || d.Spec.Resolution != "" || !resource.EqualJSON(d.Status.Finding, *f), nil
}

// recordUnknown records the difference of u and returns its resolution. It carries out an adoption.
func (c *Controller) recordUnknown(ctx context.Context, tx store.Tx, u *unknownVM) (meta.Resolution, error) {
	host, err := atlas.Lookup(tx, atlas.Hosts, u.host)
	if err != nil || !isUnknown(host, u.seen.ID) {
		return "", err
	}
	f, a, err := c.assess(ctx, tx, u)
	if err != nil {
		return "", err
	}
	if f == nil {
		return "", differences.Clear(tx, atlas.UnknownReference(u.host, u.seen.ID))
	}
	resolution, err := differences.Record(tx, *f)
	if err != nil || resolution != meta.ResolutionAccept || a == nil {
		return resolution, err
	}
	return resolution, a.carryOut(tx, host)
}

// assess returns the finding of u, which is nil if there is nothing to decide, and the plan to adopt
// it, which is nil if it is a copy of a stored VM.
func (c *Controller) assess(ctx context.Context, r store.Reader, u *unknownVM) (f *meta.Finding, a *adoption, _ error) {
	known, err := atlas.LookupByMetalID(r, u.seen.ID)
	if err != nil {
		return nil, nil, err
	}
	lock := u.seen.Migration
	arriving := lock != nil && lock.Role == metalv1.RoleDestination && u.copies.moving(lock.ID)
	moved := known != nil && u.copies[known.Status.Host] == nil
	if arriving || moved {
		return nil, nil, nil // the server takes up the migration, or follows the VM
	}
	f = &meta.Finding{Object: atlas.UnknownReference(u.host, u.seen.ID), Type: meta.DifferenceUnknown}
	if known != nil {
		f.Message = fmt.Sprintf("host %s has a second copy of VM %s, which the database has on host %s", u.host, known.Name, known.Status.Host)
		f.Accept.Refusal = u.removeStaleCopy()
		f.Enforce.Refusal = u.removeStaleCopy()
		return f, nil, nil
	}

	if a, err = planAdoption(r, u, c.cfg.Mesh); err != nil {
		return nil, nil, err
	}
	owned, err := c.ownership(ctx, r, a.vm)
	if err != nil {
		return nil, nil, err
	}
	f.Message = fmt.Sprintf("host %s has a VM that no server has managed, or whose manifest this one cannot read", u.host)
	if u.manifest != nil {
		f.Message = fmt.Sprintf("host %s has the VM %s, which the database lacks", u.host, u.manifest.Name)
	}
	f.Fields = a.fields()
	f.Accept = a.outcome()
	f.Enforce = u.deletion(owned)
	return f, a, nil
}

func (u *unknownVM) removeStaleCopy() string {
	return fmt.Sprintf(`the VM has copies on %s; find out which is stale, and run "metald vm delete %s" on its host`, atlas.Abbreviate(u.copies.hosts(), 5), u.seen.ID)
}

// deletion returns the outcome of deleting u. If it belongs to another object, owned says so.
func (u *unknownVM) deletion(owned string) meta.Outcome {
	switch {
	case u.seen.Migration != nil:
		return meta.Outcome{Refusal: fmt.Sprintf(`a migration has locked the VM; if this copy is stale, run "metald vm delete %s --force" on its host`, u.seen.ID)}
	case u.manifest != nil && meta.Protected(u.manifest.Annotations):
		return meta.Outcome{Refusal: "the VM is protected; adopt it, remove its annotation " + meta.AnnotationProtected + " and delete it"}
	case owned != "":
		return meta.Outcome{Refusal: "adopt the VM first: " + owned}
	case u.seen.Desired.StoragePool != "":
		// Only the host says that the disk is this VM's, and another installation may be using it.
		kept := atlas.KeptInCeph(u.seen.Desired.StoragePool, metalv1.VMNamespace(u.seen.ID))
		return meta.Outcome{
			Description:  fmt.Sprintf("delete the VM from host %s; to erase its disk too, adopt and delete it instead", u.host),
			Consequences: []meta.Consequence{{Effect: meta.EffectDelete, Kind: kind, Name: u.seen.ID, Message: kept}},
		}
	}
	return meta.Outcome{
		Description:  "delete the VM from host " + u.host,
		Consequences: []meta.Consequence{deletionOf(u.seen.ID, u.seen.Desired.DiskMiB)},
	}
}
