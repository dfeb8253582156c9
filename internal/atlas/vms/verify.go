package vms

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/migrations"
	"freehold.dev/freehold/internal/atlas/restores"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/store"
)

// Hold returns why the stored spec of vm may be out of date, or "" if its host has confirmed that it is
// not. Other controllers must not move the VM or delete its data until then. Hold does not block.
func (c *Controller) Hold(vm *atlas.VM) string {
	if ready := atlas.ReadyCondition(vm.Status.Readiness); ready.Reason == reasonDiffers {
		return ready.Message
	}
	if !c.isVerified(vm) {
		return "waiting to compare the VM with its host"
	}
	return ""
}

// isVerified reports whether the last look at vm found it on its host without a newer manifest, and no
// report has contradicted that.
func (c *Controller) isVerified(vm *atlas.VM) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	report := c.reports[vm.Status.Host]
	outdated := report != nil && report.latest[vm.Status.ID].ManifestSequence > vm.Status.Manifest.Sequence
	return !outdated && c.verified[vm.Name] == vm.UID
}

// setVerified records that the named VM with the given UID is not behind its host. An empty UID
// withdraws that.
func (c *Controller) setVerified(name, uid string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.verified[name] = uid
	if uid == "" {
		delete(c.verified, name)
	}
}

// verify checks that the database is not behind the VM's host. If it is, verify either catches up and
// returns errSuperseded, or returns the verdict of a VM that must be left alone.
func (r *run) verify(ctx context.Context, seen *metalv1.VM) (held *verdict, _ error) {
	hostIsAhead := seen.ManifestSequence > r.vm.Status.Manifest.Sequence
	n := &seen.Desired.Network
	lacksAddresses := n.MeshIPv4.IsValid() && !r.vm.Status.MeshIPv4.IsValid()
	if lacksAddresses && !hostIsAhead {
		// The database is older than the VM's placement, and the server died before it sent a manifest.
		if held, err := r.keepAddresses(ctx, seen, n.MeshIPv4, n.PublicIPv4); held != nil || err != nil {
			return held, err
		}
	}
	if hostIsAhead || r.vm.Status.Manifest.Restored {
		r.setVerified(r.vm.Name, "")
		return r.catchUp(ctx, seen)
	}
	r.setVerified(r.vm.Name, r.vm.UID)
	return nil, r.clearDifference(ctx)
}

// catchUp handles a VM whose host has a newer manifest than the database, or that [MarkRestored] has marked.
func (r *run) catchUp(ctx context.Context, seen *metalv1.VM) (held *verdict, _ error) {
	m, err := r.readManifest(ctx, seen)
	if err != nil {
		return nil, err
	}
	if m != nil && seen.Desired.RestartGeneration > r.vm.Status.HostRestarts {
		// One restart serves all the requests that were pending together.
		r.vm.Status.Restarts = min(m.Spec.Restarts, r.vm.Spec.Restarts)
		r.vm.Status.HostRestarts = seen.Desired.RestartGeneration
	}
	if m != nil && !isComplete(r.vm.Status.Hardware) && isComplete(m.Hardware) {
		r.vm.Status.Hardware = atlas.WithDefaults(r.vm.Spec.Hardware, m.Hardware)
	}
	meshIPv4, publicIPv4 := r.vm.Status.MeshIPv4, r.vm.Status.PublicIPv4
	// Once the database has seen the VM on a host, other addresses are a difference like any other.
	if m != nil && r.vm.Status.Manifest.Sequence == 0 {
		meshIPv4 = m.MeshIPv4
		if addresses.Requested(m.Spec.Network) == addresses.Requested(r.vm.Spec.Network) {
			publicIPv4 = m.PublicIPv4
		}
	}
	if held, err := r.keepAddresses(ctx, seen, meshIPv4, publicIPv4); held != nil || err != nil {
		return held, err
	}
	if m != nil && r.vm.Status.Manifest.Restored {
		m = m.withoutUnapplied(r.vm, seen, r.cfg.Mesh)
	}
	if err := r.nameSource(ctx, m); err != nil {
		return nil, err
	}
	finding := changedFinding(r.vm, m, seen)
	resolution := meta.ResolutionEnforce // if nothing differs, that changes nothing
	err = r.update(ctx, func(tx store.Tx, vm *atlas.VM) (err error) {
		// The host may have an address that was attached after the backup, and that is free in the database.
		addresses.Hold(vm, seen.Desired.Network.PublicIPv4)
		if finding != nil {
			if resolution, err = differences.Record(tx, *finding); err != nil {
				return err
			}
		}
		switch resolution {
		case meta.ResolutionAccept:
			return r.takeOver(tx, vm, m)
		case meta.ResolutionEnforce:
			return r.resume(tx, vm, m, seen)
		}
		return nil
	})
	switch unavailable, refused := errors.AsType[*addresses.UnavailableError](err); {
	case refused:
		err := r.cfg.Store.Update(ctx, func(tx store.Tx) error { return differences.Fail(tx, finding.Object, unavailable) })
		return nil, cmp.Or(err, errSuperseded)
	case err != nil:
		return nil, err
	case resolution != "":
		return nil, errSuperseded
	}
	return new(stalled(paceIdle, reasonDiffers, "%s; the server does not change, move or delete the VM; %s", finding.Message, differences.Hint(finding.Object))), nil
}

// readManifest returns the VM's manifest on its host, or nil if that cannot be decoded. If the host has
// none, the database's takes its place.
func (r *run) readManifest(ctx context.Context, seen *metalv1.VM) (*manifest, error) {
	if seen.ManifestSequence == 0 {
		return manifestOf(r.vm, r.cfg.Mesh), nil
	}
	stored, err := r.client.GetManifest(ctx, r.id)
	if err != nil {
		return nil, hostError{err}
	}
	m := decodeManifest(stored.Data)
	if m != nil {
		m.keepIdentity(r.vm)
		m.Spec.StoragePool = cmp.Or(seen.Desired.StoragePool, m.Spec.StoragePool) // a cancellation may have come too late
	}
	return m, nil
}

// keepAddresses stores what the host reports, and the addresses that the VM has there. The server chose
// those itself, so there is nothing for the operator to decide, unless they have been given out again.
// A reserved address keeps its stored value, whatever the host says.
func (r *run) keepAddresses(ctx context.Context, seen *metalv1.VM, meshIPv4, publicIPv4 netip.Addr) (held *verdict, _ error) {
	observe(r.vm, seen)
	if r.vm.Deleting() {
		return nil, r.save(ctx)
	}
	err := r.update(ctx, func(tx store.Tx, vm *atlas.VM) error {
		if vm.Status.MeshIPv4 == meshIPv4 && vm.Status.PublicIPv4 == publicIPv4 {
			return nil
		}
		if name := vm.Spec.Network.ReservedAddress; name != "" {
			reserved, err := atlas.Lookup(tx, atlas.ReservedAddresses, name)
			if err != nil {
				return fmt.Errorf("get reserved address %q: %w", name, err)
			}
			if reserved != nil {
				publicIPv4 = reserved.Spec.Address
			}
		}
		return addresses.Reassign(tx, vm, r.cfg.Mesh, meshIPv4, publicIPv4)
	})
	if unavailable, ok := errors.AsType[*addresses.UnavailableError](err); ok {
		return new(stalled(paceFast, reasonDiffers, "the VM has other addresses than in the database, and is left alone: %s", unavailable)), nil
	}
	return nil, err
}

// takeOver replaces the stored VM with its manifest. The next reconcile then finds no difference.
func (r *run) takeOver(tx store.Tx, vm *atlas.VM, m *manifest) error {
	source := addresses.Requested(m.Spec.Network)
	if len(compareAddresses(vm, m)) > 0 || source != addresses.Requested(vm.Spec.Network) {
		source.Request(&vm.Spec.Network)
		if err := addresses.Reassign(tx, vm, r.cfg.Mesh, m.MeshIPv4, m.PublicIPv4); err != nil {
			return err
		}
	}
	if vm.Deleting() {
		// A deletion cannot be canceled, so replace the object with one that has the same UID.
		removed := *vm
		removed.Finalizers = nil
		if err := atlas.VMs.Update(tx, &removed); err != nil {
			return err
		}
		vm.DeletionTimestamp = nil
		vm.Status.ObservedGeneration = 0
		if err := atlas.VMs.Create(tx, vm); err != nil {
			return err
		}
	}
	vm.Labels = m.Labels
	vm.Annotations = m.Annotations
	vm.Spec = m.Spec
	vm.Status.Hardware = m.Hardware
	vm.Status.NICs = m.NICs
	return differences.Clear(tx, referenceTo(vm.Name))
}

// resume makes the database the authority on a VM again. m is nil if the manifest cannot be read.
func (r *run) resume(tx store.Tx, vm *atlas.VM, m *manifest, seen *metalv1.VM) error {
	vm.Status.Manifest = atlasv1.ManifestStatus{Sequence: seen.ManifestSequence}
	vm.Spec.StoragePool = cmp.Or(seen.Desired.StoragePool, vm.Spec.StoragePool) // a disk cannot leave a shared pool
	vm.Status.AddressUnused = false                                             // the guest may have run with it since the backup
	vm.Status.Restarts = vm.Spec.Restarts
	if m != nil {
		vm.Spec.Restarts = max(vm.Spec.Restarts, m.Spec.Restarts)
		vm.Status.Restarts = m.Spec.Restarts
		holdNICs(vm, slices.Concat(m.NICs, m.ReleasingNICs))
	}
	if seen.Observed.HasRun || (m != nil && !atlas.AwaitsRestore(&m.toVM().Metadata)) {
		atlas.ClearAwaitsRestore(&vm.Metadata) // the disks have data by now
	}
	if err := atlas.KeepBackups(tx, vm.UID); err != nil {
		return err
	}
	if err := restores.MarkOutdated(tx, vm, r.started); err != nil {
		return err
	}
	if err := migrations.CancelOutdated(tx, vm, r.started); err != nil {
		return err
	}
	return differences.Clear(tx, referenceTo(vm.Name))
}

// clearDifference deletes the VM's difference, if it had one when it was read.
func (r *run) clearDifference(ctx context.Context) error {
	if r.difference == nil {
		return nil
	}
	err := r.cfg.Store.Update(ctx, func(tx store.Tx) error { return differences.Clear(tx, referenceTo(r.vm.Name)) })
	if err != nil {
		return fmt.Errorf("clear the difference of VM %s: %w", r.vm.Name, err)
	}
	r.difference = nil
	return nil
}
