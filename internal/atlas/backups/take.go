package backups

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/backups/repository"
	"freehold.dev/freehold/internal/atlas/task"
	"freehold.dev/freehold/internal/kernel/store"
)

// origin is a VM that can be backed up now, and its host.
type origin struct {
	vm   *atlas.VM
	host *atlas.Host
}

func isCreated(vm *atlas.VM) bool {
	return vm.Status.ID != "" && vm.Status.State != atlasv1.StateCreating
}

// loadOrigin returns errVMDeleted or a [waitError] unless the VM of b can be backed up now.
func loadOrigin(r store.Reader, b *atlas.Backup) (*origin, error) {
	vm, err := atlas.Lookup(r, atlas.VMs, b.Spec.VirtualMachine)
	switch {
	case err != nil:
		return nil, fmt.Errorf("get the virtual machine: %w", err)
	case vm == nil || vm.UID != b.Status.VirtualMachineUID || vm.Deleting():
		return nil, errVMDeleted
	case vm.Status.Restore != "":
		return nil, waitFor("restore %q", vm.Status.Restore)
	case atlas.AwaitsRestore(&vm.Metadata):
		return nil, waitFor("a restore to fill the empty disks of virtual machine %q", vm.Name)
	case vm.Status.Migration != "":
		return nil, waitFor("migration %q", vm.Status.Migration)
	case vm.Status.State == atlasv1.StateLost:
		return nil, waitFor("virtual machine %q, which is lost", vm.Name)
	case !isCreated(vm):
		return nil, waitFor("a host to create virtual machine %q", vm.Name)
	}
	host, err := atlas.Lookup(r, atlas.Hosts, vm.Status.Host)
	if err != nil {
		return nil, fmt.Errorf("get host %s: %w", vm.Status.Host, err)
	}
	if host == nil || !atlas.HostResponds(host) {
		return nil, waitFor("host %q to respond", vm.Status.Host)
	}
	names := atlas.VolumeNames(&vm.Spec)
	volumes, err := atlas.LookupVolumes(r, names)
	if err != nil {
		return nil, err
	}
	for _, name := range names {
		v := volumes[name]
		if v == nil || v.Status.State != atlasv1.VolumeAttached || v.Status.VirtualMachine != vm.Name {
			return nil, waitFor("volume %q to be attached", name)
		}
		if atlas.AwaitsRestore(&v.Metadata) {
			return nil, waitFor("volume %q to be restored", name)
		}
	}
	return &origin{vm: vm, host: host}, nil
}

// take makes one attempt to store b.
func (s *Service) take(ctx context.Context, b *atlas.Backup, from *origin, a *attempts) (err error) {
	var parent *reader
	if !a.full {
		if parent, err = s.openParent(ctx, b); err != nil {
			return err
		}
	}
	e := &export{Export: task.NewExport(s.cfg.Connect, from.host, from.vm), parent: parent, yields: a.interruptions < maxInterruptions}
	// The last attempts read the whole disks. Passing a long unchanged range can take a slow blob store so long
	// that the host ends the export as idle.
	if parent != nil && a.failures < maxAttempts/2 {
		e.since = parent.description.ExportID
	}
	stored, err := s.copyExport(ctx, b, e)
	if errors.As(err, new(waitError)) && stored != nil {
		a.waitingSince = time.Time{} // the copy had begun, so this is a new wait
		a.interruptions++
	}
	switch {
	case errors.Is(err, repository.ErrExists):
		return s.settle(ctx, b)
	case errors.Is(err, repository.ErrBadParent) && parent != nil:
		a.full = true
		if errors.Is(err, repository.ErrDamaged) {
			return errors.Join(err, s.recordDamage(ctx, parent.backup, err))
		}
		suspect := func(parent *atlas.Backup) { setSuspect(parent, "backup "+b.Name+" could not build on it") }
		return errors.Join(err, ignoreDeleted(s.edit(ctx, parent.backup, suspect)))
	case err != nil:
		return err
	}
	return s.cfg.Store.Update(ctx, func(tx store.Tx) error { return recordStored(tx, stored, parent) })
}

// recordStored records a new backup. It is suspect if its parent, which may be nil, came into doubt during the copy.
func recordStored(tx store.Tx, stored, parent *reader) error {
	suspect := false
	if parent != nil {
		latest, err := atlas.Lookup(tx, atlas.Backups, parent.backup.Name)
		if err != nil {
			return fmt.Errorf("get backup %s: %w", parent.backup.Name, err)
		}
		suspect = latest == nil || !isGood(latest) || isSuspect(latest)
	}
	return edit(tx, stored.backup, func(b *atlas.Backup) {
		if suspect {
			setSuspect(b, "it shares data with backup "+parent.backup.Name+", which may be damaged")
		}
		setStored(b, stored)
	})
}

// openParent opens the VM's latest backup. It returns nil if there is none, or if its data is in doubt.
func (s *Service) openParent(ctx context.Context, b *atlas.Backup) (*reader, error) {
	all, err := s.loadSeries(ctx, b.Status.VirtualMachineUID)
	if err != nil {
		return nil, err
	}
	parent := all.filter(s.keys.isCurrent).until(time.Now()).latest(wasStored)
	if parent == nil || !isGood(parent) || isSuspect(parent) || staysUnreadable(parent, time.Now()) {
		return nil, nil
	}
	r, err := s.open(ctx, parent)
	if isDamage(err) {
		return nil, s.recordDamage(ctx, parent, err)
	}
	return r, err
}

// copyExport opens e, writes it to the repository as b, and ends it.
func (s *Service) copyExport(ctx context.Context, b *atlas.Backup, e *export) (*reader, error) {
	defer e.Close(ctx) // also if the response is lost
	if err := e.open(ctx); err != nil {
		return nil, err
	}
	stored := &reader{service: s, backup: b, repo: s.keys.own}
	err := s.cfg.Store.Update(ctx, func(tx store.Tx) error {
		d, err := s.describeBackup(tx, b, e)
		if err != nil {
			return err
		}
		stored.description = *d
		return edit(tx, b, func(b *atlas.Backup) {
			setCopying(b, nil)
			b.Status.Location = stored.repo.Location(idOf(b))
			b.Status.Progress = &atlasv1.Progress{TotalBytes: e.size()}
		})
	})
	if err != nil {
		return nil, err
	}
	return stored, s.transfer(ctx, b, e.size(), e.yields, func(ctx context.Context, done *atomic.Int64) error {
		source, err := e.source(ctx, idOf(b), &stored.description, done)
		if err == nil {
			stored.manifest, err = stored.repo.Write(ctx, source)
		}
		return err
	})
}
