package metaltest

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
)

type storage struct{ host *Host }

func (s storage) Ensure(_ context.Context, id string, _ int, base image.Files, bytes int64) (vm.Disk, error) {
	return call(s.host, "Storage.Ensure", func() (vm.Disk, error) {
		if d := s.host.disks[id]; d != nil {
			return *d, nil
		}
		if base.RootFS == "" {
			s.host.violated("the disk of %s has no image", id)
		}
		d := &vm.Disk{Path: "disk of " + id, Format: image.QCOW2, Bytes: bytes, Depth: 1}
		s.host.disks[id] = d
		return *d, nil
	})
}

func (s storage) Prepare(*vm.Record) error {
	return run(s.host, "Storage.Prepare", func() error { return nil })
}

func (s storage) Lookup(_ context.Context, id string) (vm.Disk, error) {
	return call(s.host, "Storage.Lookup", func() (vm.Disk, error) {
		if d := s.host.disks[id]; d != nil {
			return *d, nil
		}
		return vm.Disk{}, vm.ErrNotFound
	})
}

func (storage) Interrupt(string) {}

func (s storage) Restore(_ context.Context, r *vm.Record) error {
	_, err := call(s.host, "Storage.Restore", func() (any, error) {
		if s.host.processes[r.Name] != nil {
			s.host.violated("the disks of %s were replaced while it had a process", r.Name)
		}
		return nil, nil
	})
	return err
}

func (s storage) Grow(_ context.Context, id string, bytes int64) (vm.Disk, error) {
	return call(s.host, "Storage.Grow", func() (vm.Disk, error) {
		if s.host.processes[id] != nil {
			s.host.violated("disk of %s was grown offline while it had a process", id)
		}
		d := s.host.disks[id]
		if d == nil {
			return vm.Disk{}, vm.ErrNotFound
		}
		d.Bytes = bytes
		return *d, nil
	})
}

func (s storage) Remove(_ context.Context, id string) error {
	return run(s.host, "Storage.Remove", func() error {
		if s.host.processes[id] != nil {
			s.host.violated("disk of %s was removed while it had a process", id)
		}
		delete(s.host.disks, id)
		return nil
	})
}

func (s storage) IDs(context.Context) ([]string, error) {
	return call(s.host, "Storage.IDs", func() ([]string, error) { return slices.Sorted(maps.Keys(s.host.disks)), nil })
}

// Disk returns a VM's disk, or the zero Disk if it has none.
func (h *Host) Disk(id string) vm.Disk {
	h.mu.Lock()
	defer h.mu.Unlock()
	if d := h.disks[id]; d != nil {
		return *d
	}
	return vm.Disk{}
}

// SetDiskUsage sets the host space that a VM's disk uses.
func (h *Host) SetDiskUsage(id string, bytes int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.disks[id].UsedBytes = bytes
}

// LoseDisk deletes a VM's disk without the controller's knowledge.
func (h *Host) LoseDisk(id string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.disks, id)
}

type images struct{ host *Host }

func (i images) Ensure(_ context.Context, spec metalv1.ImageSpec, user string) (image.Files, error) {
	return call(i.host, "Images.Ensure", func() (image.Files, error) {
		if err := i.host.imageErrors[spec.Ref]; err != nil {
			return image.Files{}, err
		}
		f := i.host.refs[spec.Ref]
		if f == nil {
			f = &fetch{spec: spec}
			i.host.refs[spec.Ref] = f
		}
		if !f.done {
			f.waiting = append(f.waiting, user)
			return image.Files{}, image.ErrFetching
		}
		if !slices.Contains(i.host.pinned[user], spec.Ref) {
			i.host.pinned[user] = append(i.host.pinned[user], spec.Ref)
		}
		return image.Files{RootFS: spec.Ref, Format: image.QCOW2, VirtualBytes: 1 << 20, Kernel: "kernel of " + spec.Ref}, nil
	})
}

func (i images) Release(_ context.Context, user string, except ...string) error {
	return run(i.host, "Images.Release", func() error {
		i.host.pinned[user] = slices.DeleteFunc(i.host.pinned[user], func(ref string) bool { return !slices.Contains(except, ref) })
		return nil
	})
}

// Pinned returns the refs of the images that a VM has pinned.
func (h *Host) Pinned(id string) []string {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Clone(h.pinned[id])
}

// AddImage adds an image that needs no download.
func (h *Host) AddImage(spec metalv1.ImageSpec) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.refs[spec.Ref] = &fetch{spec: spec, done: true}
}

// FinishDownloads completes all downloads and wakes their users.
func (h *Host) FinishDownloads() {
	h.mu.Lock()
	var waiting []string
	for _, f := range h.refs {
		f.done = true
		waiting = append(waiting, f.waiting...)
		f.waiting = nil
	}
	wake := h.wake
	h.mu.Unlock()
	for _, user := range waiting {
		wake(user)
	}
}

// FailImage makes requests for an image return err. A nil err clears the failure.
func (h *Host) FailImage(ref string, err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.imageErrors[ref] = err
}

type networks struct{ host *Host }

func (n networks) Ensure(_ context.Context, a network.Attachment) (network.Link, error) {
	return call(n.host, "Network.Ensure", func() (network.Link, error) {
		if other, ok := n.host.networks[a.Slot]; ok && other.ID != a.ID {
			n.host.violated("slot %d of %s was given to %s", a.Slot, other.ID, a.ID)
		}
		held := n.host.networks[a.Slot].Spec.PublicIPv4 == a.Spec.PublicIPv4
		if err := n.host.ProbeErrors[a.Spec.PublicIPv4]; err != nil && a.Probe && !held {
			return network.Link{}, err
		}
		n.host.networks[a.Slot] = a
		guest := network.GuestConfig{MAC: a.MAC, MTU: 1400, Addresses: []netip.Prefix{netip.MustParsePrefix("192.168.0.2/24")}}
		if m := a.Spec.MeshIPv4; m.IsValid() {
			guest.Addresses = append(guest.Addresses, netip.PrefixFrom(m, 32))
		}
		return network.Link{Namespace: fmt.Sprint("slot ", a.Slot), Tap: "tap0", MTU: 1400, Guest: guest}, nil
	})
}

func (n networks) Remove(_ context.Context, slot int) error {
	return run(n.host, "Network.Remove", func() error {
		if a, ok := n.host.networks[slot]; ok && n.host.processes[a.ID] != nil {
			n.host.violated("network of %s was removed while it had a process", a.ID)
		}
		delete(n.host.networks, slot)
		return nil
	})
}

func (n networks) Slots(context.Context) ([]int, error) {
	return call(n.host, "Network.Slots", func() ([]int, error) { return slices.Sorted(maps.Keys(n.host.networks)), nil })
}

// Attached returns the last attachment configured for a slot.
func (h *Host) Attached(slot int) (network.Attachment, bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	a, ok := h.networks[slot]
	return a, ok
}

type guest struct{ host *Host }

func (g guest) Seed(_ context.Context, d vm.GuestData) (string, error) {
	return call(g.host, "Guest.Seed", func() (string, error) {
		g.host.seeds[d.ID] = d
		return "seed of " + d.ID, nil
	})
}

func (g guest) Update(d vm.GuestData) {
	runInfallible(g.host, "Guest.Update", func() { g.host.serve(d) })
}

func (h *Host) serve(d vm.GuestData) {
	if d.Version >= h.served[d.ID].Version {
		h.served[d.ID] = d
	}
}

func (g guest) Apply(_ context.Context, d vm.GuestData) bool {
	acknowledged, err := call(g.host, "Guest.Apply", func() (bool, error) {
		g.host.serve(d)
		if p := g.host.processes[d.ID]; p == nil || p.state != vm.Running || g.host.ignoreUpdates[d.ID] {
			return false, nil
		}
		if d.Version >= g.host.received[d.ID].Version {
			g.host.received[d.ID] = d
		}
		return true, nil
	})
	return acknowledged && err == nil
}

func (g guest) InstallKeys(ctx context.Context, d vm.GuestData) bool { return g.Apply(ctx, d) }

func (g guest) InstalledKeys(id string) int64 {
	g.host.mu.Lock()
	defer g.host.mu.Unlock()
	return g.host.received[id].SSHKeysGeneration
}

func (g guest) HasAgent(_ context.Context, d vm.GuestData) bool {
	g.host.mu.Lock()
	defer g.host.mu.Unlock()
	return !g.host.ignoreUpdates[d.ID]
}

func (g guest) Freeze(_ context.Context, d vm.GuestData) error {
	_, err := g.setFrozen("Guest.Freeze", d.ID, true)
	return err
}

func (g guest) Thaw(_ context.Context, d vm.GuestData) (bool, error) {
	return g.setFrozen("Guest.Thaw", d.ID, false)
}

func (g guest) setFrozen(name, id string, frozen bool) (was bool, err error) {
	return call(g.host, name, func() (bool, error) {
		p := g.host.processes[id]
		if p == nil || p.state != vm.Running {
			return false, errNoProcess
		}
		was = p.frozen
		p.frozen = frozen
		return was, nil
	})
}

// Frozen reports whether a guest's file systems are frozen.
func (h *Host) Frozen(id string) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.processes[id] != nil && h.processes[id].frozen
}

func (g guest) Remove(_ context.Context, id string) error {
	return run(g.host, "Guest.Remove", func() error {
		delete(g.host.seeds, id)
		delete(g.host.served, id)
		delete(g.host.received, id)
		return nil
	})
}

// IgnoreUpdates sets whether a guest ignores pushed keys and metadata.
func (h *Host) IgnoreUpdates(id string, ignoreUpdates bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.ignoreUpdates[id] = ignoreUpdates
}

// GuestData returns the data in a VM's seed, in the metadata service and in the guest.
func (h *Host) GuestData(id string) (seed, served, received vm.GuestData) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.seeds[id], h.served[id], h.received[id]
}

type console struct{ host *Host }

func (c console) Attach(id string) {
	runInfallible(c.host, "Console.Attach", func() { c.host.consoles[id] = true })
}

func (c console) Remove(_ context.Context, id string) error {
	return run(c.host, "Console.Remove", func() error {
		delete(c.host.consoles, id)
		return nil
	})
}

// Console reports whether a VM's serial port is attached.
func (h *Host) Console(id string) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.consoles[id]
}
