package vm_test

import (
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/vm"
)

func TestMustProbe(t *testing.T) {
	current := vm.Desired{}.NetworkDigest()
	standby := vm.Desired{Lock: &vm.Lock{Hold: vm.HoldIncoming}}.NetworkDigest()
	process := &metalv1.Compute{}
	for _, c := range []struct {
		name       string
		lock       *vm.Lock
		checkpoint vm.Checkpoint
		want       bool
	}{
		{"first start", nil, vm.Checkpoint{}, true},
		{"start after a reboot of the host", nil, vm.Checkpoint{NetworkDigest: current}, true},
		{"change of the network", nil, vm.Checkpoint{Process: process, NetworkDigest: "earlier"}, true},
		{"repair", nil, vm.Checkpoint{Process: process, NetworkDigest: current}, false},
		{"migration", &vm.Lock{}, vm.Checkpoint{}, false},
		{"arrival by a live migration", &vm.Lock{Hold: vm.HoldIncoming}, vm.Checkpoint{}, false},
		{"arrival by a cold migration", &vm.Lock{Hold: vm.HoldPaused}, vm.Checkpoint{}, true},
		{"unlocked while on standby", nil, vm.Checkpoint{Process: process, NetworkDigest: standby}, false},
	} {
		r := &vm.Record{Spec: vm.Desired{Lock: c.lock}, Status: vm.Status{Checkpoint: c.checkpoint}}
		if got := vm.MustProbe(r); got != c.want {
			t.Errorf("%s: got %t", c.name, got)
		}
	}
}
