package linux

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"

	metalv1 "freehold.dev/freehold/api/metal"
)

// isolatedFile lists the isolated slots, in Config.BaseDir.
const isolatedFile = "isolated-slots.json"

// ErrIsolated is the fault of a VM while its slot is isolated.
var ErrIsolated = errors.New("the host has disconnected the virtual machine from all networks, because it may have failed over to another host")

// isolation records the isolated slots. A slot is removed only with its attachment locked, so a call to
// ensure may see isolation begin, but never end.
type isolation struct {
	mu sync.Mutex
	// slots is sorted.
	slots []int

	// storing guards the remaining fields. It is separate from mu so that a slow disk delays no isolation.
	storing sync.Mutex
	// stored is the content of isolatedFile.
	stored []int
	writes health
}

func (i *isolation) list() []int {
	i.mu.Lock()
	defer i.mu.Unlock()
	return slices.Clone(i.slots)
}

func (i *isolation) set(slot int, isolated bool) {
	i.mu.Lock()
	defer i.mu.Unlock()
	index, found := slices.BinarySearch(i.slots, slot)
	if isolated && !found {
		i.slots = slices.Insert(i.slots, index, slot)
	} else if !isolated && found {
		i.slots = slices.Delete(i.slots, index, index+1)
	}
}

// Isolated reports whether the slot is isolated.
func (n *Network) Isolated(slot int) bool {
	n.isolation.mu.Lock()
	defer n.isolation.mu.Unlock()
	return slices.Contains(n.isolation.slots, slot)
}

// IsolatedSlots returns the slots that are isolated, whether or not they have a VM.
func (n *Network) IsolatedSlots() []int { return n.isolation.list() }

// SetIsolated disconnects the VM in slot from every network, or reconnects it as Ensure last configured it.
// Isolation also applies to a network that is created later, and survives a restart. Remove ends it.
// After an error, the new setting is in force and Run retries applying it.
func (n *Network) SetIsolated(_ context.Context, slot int, isolated bool) error {
	if slot < 1 || slot > maxSlot {
		return fmt.Errorf("slot %d is out of range 1-%d", slot, maxSlot)
	}
	if isolated {
		return n.isolate(slot)
	}
	return n.reconnect(slot)
}

// isolate does not lock the attachment, so that it need not wait for Ensure.
func (n *Network) isolate(slot int) error {
	a := n.attachment(slot)
	if n.Isolated(slot) && a.disconnected.Load() {
		return nil
	}
	n.isolation.set(slot, true)
	defer n.storeIsolation()
	err := n.shared.disconnectIsolated()
	a.disconnected.Store(err == nil)
	if err != nil {
		n.suspect(&n.hostChanged)
		return fmt.Errorf("isolate network of slot %d: %w", slot, err)
	}
	return nil
}

func (n *Network) reconnect(slot int) error {
	if !n.Isolated(slot) {
		return nil
	}
	defer n.storeIsolation()
	a := n.attachment(slot)
	a.mu.Lock()
	defer a.mu.Unlock()
	n.endIsolation(a, slot)
	if a.want == nil {
		return nil // the next call to Ensure connects the VM
	}
	_, err := n.ensure(a, *a.want)
	a.health.record(err)
	if err != nil {
		return fmt.Errorf("reconnect network of slot %d: %w", slot, err)
	}
	return nil
}

// endIsolation lets ensure connect the slot again. The caller holds a.mu.
func (n *Network) endIsolation(a *attachment, slot int) {
	a.disconnected.Store(false)
	a.unpluggedAt.Store(nil) // a port that is down looks unplugged
	n.isolation.set(slot, false)
}

func (n *Network) loadIsolation() {
	n.loadState(isolatedFile, &n.isolation.stored)
	for _, slot := range n.isolation.stored {
		n.isolation.set(slot, true)
	}
}

// storeIsolation updates isolatedFile if it is outdated. It only logs a failure, because isolation must
// work on a full disk. Run tries again.
func (n *Network) storeIsolation() {
	i := &n.isolation
	if !i.storing.TryLock() {
		return // leave it to Run instead of waiting for the disk
	}
	defer i.storing.Unlock()
	slots := i.list()
	if slices.Equal(slots, i.stored) {
		return
	}
	err := n.storeState(isolatedFile, slots)
	if err == nil {
		i.stored = slots
	}
	newFault := i.writes.record(err)
	if newFault {
		n.Log.Warn("failed to store the isolated slots; retrying", "error", err)
	}
}

// disconnectIsolated disconnects all isolated slots. It uses only the kernel's state, so it also works
// before the first call to Ensure.
func (s *shared) disconnectIsolated() (err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	slots := s.network.isolation.list()
	if len(slots) == 0 {
		return nil
	}
	s.invalidate()
	if err := s.refresh(); err != nil {
		return err
	}
	for _, slot := range slots {
		err = errors.Join(err, s.disconnect(slot))
	}
	return err
}

// disconnect takes down the slot's veth, which deletes its routes, and its ports, and releases its public
// address. It keeps the conntrack entries, so that connections survive a short isolation.
func (s *shared) disconnect(slot int) (err error) {
	n := s.network
	if veth, ok := s.view.links[n.veth(slot)]; ok && isUp(veth) {
		s.invalidate()
		if downErr := s.view.LinkSetDown(veth); downErr != nil {
			err = fmt.Errorf("set %s down: %w", n.veth(slot), downErr)
		}
	}
	for index := range metalv1.MaxBridgedNICs {
		if port, ok := s.view.links[n.port(slot, index)]; ok {
			err = errors.Join(err, s.disconnectPort(port))
		}
	}
	return errors.Join(err, s.setPublic(slot, netip.Addr{}))
}
