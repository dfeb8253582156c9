package vm_test

import (
	"errors"
	"net/netip"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/vm"
)

func TestMustProbe(t *testing.T) {
	current := netip.MustParseAddr("192.0.2.1")
	process := &metalv1.Compute{}
	for _, c := range []struct {
		name       string
		lock       *vm.Lock
		checkpoint vm.Checkpoint
		want       bool
	}{
		{"first start", nil, vm.Checkpoint{}, true},
		{"start after a reboot of the host", nil, vm.Checkpoint{PublicIPv4: current}, true},
		{"change of the address", nil, vm.Checkpoint{Process: process, PublicIPv4: current.Next()}, true},
		{"repair", nil, vm.Checkpoint{Process: process, PublicIPv4: current}, false},
		{"migration", &vm.Lock{}, vm.Checkpoint{}, false},
		{"arrival by a live migration", &vm.Lock{Hold: vm.HoldIncoming}, vm.Checkpoint{}, false},
		{"arrival by a cold migration", &vm.Lock{Hold: vm.HoldPaused}, vm.Checkpoint{}, true},
	} {
		r := &vm.Record{Spec: vm.Desired{Lock: c.lock}, Status: vm.Status{Checkpoint: c.checkpoint}}
		r.Spec.Network.PublicIPv4 = current
		if got := vm.MustProbe(r); got != c.want {
			t.Errorf("%s: got %t", c.name, got)
		}
	}
}

// A rollback can unlock the VM before the controller has restored its network.
func TestRollbackKeepsTheAddress(t *testing.T) {
	f := newFixture(t)
	r := stopped().r
	r.Spec.Power = metalv1.PowerRunning
	address := netip.MustParseAddr("192.0.2.1")
	r.Spec.Network.PublicIPv4 = address
	r.Spec.Lock = &vm.Lock{Hold: vm.HoldStopped}
	err := f.store.Update(t.Context(), func(tx store.Tx) error {
		return errors.Join(vm.Records.Create(tx, r), vm.SetHold(tx, r.Name, vm.HoldNone), vm.Unlock(tx, r.Name))
	})
	if err != nil {
		t.Fatal(err)
	}
	r = must[*vm.Record](t)(vm.Load(t.Context(), f.store, r.Name))
	if vm.MustProbe(r) {
		t.Error("a conflict would keep the guest from running again")
	}
	r.Spec.Network.PublicIPv4 = address.Next()
	if !vm.MustProbe(r) {
		t.Error("another address is not probed")
	}
	s := stopped()
	s.r.Status = r.Status
	s.record()
	s.r.Spec.Network.PublicIPv4 = address
	if !vm.MustProbe(s.r) {
		t.Error("a later start does not probe")
	}
}
