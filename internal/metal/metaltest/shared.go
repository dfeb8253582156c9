package metaltest

import (
	"context"
	"slices"

	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
)

// place is where a shared disk is open.
type place struct{ slot, lun int }

type sharedStorage struct{ host *Host }

// call is like run, but fails during an outage.
func (s sharedStorage) call(name string, effect func() error) error {
	return run(s.host, "Shared."+name, func() error {
		if s.host.PoolDown {
			return &vm.RejectedError{Err: vm.ErrStorageUnavailable, Message: "the pool is down"}
		}
		return effect()
	})
}

func (s sharedStorage) CreateBootDisk(_ context.Context, r *vm.Record, base image.Files) error {
	return s.call("CreateBootDisk", func() error {
		if base.RootFS == "" {
			s.host.violated("the disk of %s has no image", r.Name)
		}
		return nil
	})
}

func (s sharedStorage) Open(_ context.Context, r *vm.Record, disk vm.SharedDisk) (string, error) {
	return disk.Namespace, s.call("Open", func() error {
		s.host.openDisks[place{r.Spec.Slot, disk.LUN}] = disk.Namespace
		return nil
	})
}

func (s sharedStorage) Reopen(context.Context, *vm.Record) error {
	return s.call("Reopen", func() error { return nil })
}

func (s sharedStorage) Opened(slot int) (luns []int, _ error) {
	s.host.mu.Lock()
	defer s.host.mu.Unlock()
	for p := range s.host.openDisks {
		if p.slot == slot {
			luns = append(luns, p.lun)
		}
	}
	return luns, nil
}

func (s sharedStorage) Close(_ context.Context, slot, lun int) error {
	return s.call("Close", func() error { return s.close(place{slot, lun}) })
}

func (s sharedStorage) Discard(_ context.Context, slot, lun int) error {
	return run(s.host, "Shared.Discard", func() error { return s.close(place{slot, lun}) })
}

func (s sharedStorage) close(p place) error {
	socket, isOpen := s.host.openDisks[p]
	for _, m := range s.host.machines() {
		hasVolume := slices.ContainsFunc(m.Volumes, func(v vm.VolumeDevice) bool { return v.Path == socket })
		if isOpen && (m.Disk.Path == socket || hasVolume) {
			s.host.violated("%s was closed while %s can still use it", socket, m.ID)
		}
	}
	delete(s.host.openDisks, p)
	return nil
}

func (s sharedStorage) Release(context.Context, vm.SharedDisk) error {
	return s.call("Release", func() error { return nil })
}

func (sharedStorage) CheckDrain(context.Context, string) error { return nil }

// OpenSharedDisks returns the sorted namespaces that the host may write to.
func (h *Host) OpenSharedDisks() (namespaces []string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, namespace := range h.openDisks {
		namespaces = append(namespaces, namespace)
	}
	slices.Sort(namespaces)
	return namespaces
}

func (s sharedStorage) Save(context.Context, string) error {
	return s.call("Save", func() error { return nil })
}

func (s sharedStorage) InstallState(context.Context, *vm.Record) error {
	return s.call("InstallState", func() error { return nil })
}

func (sharedStorage) UpdatePermit(context.Context, *vm.Record) error { return nil }
