package atlas_test

import (
	"fmt"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
)

func TestManyVMsFailOverPromptly(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		o := newOutage(h)
		o.cordon(func(host string) bool { return host != "h1" })
		var names []string
		for i := range 32 {
			name := fmt.Sprint("vm", i)
			names = append(names, name)
			o.must(o.tryCreate(name, failsOver, func(vm *atlasv1.VirtualMachine) {
				vm.Spec.MemoryMiB = 128
				vm.Spec.Network.AddressPool = atlasv1.NoAddressPool
			}))
		}
		for _, name := range names {
			o.ready(name)
		}
		o.cordon(func(host string) bool { return host == "h3" })
		o.kill("h1")
		for _, name := range names {
			s := o.failedOver(name, "h1").Status
			if took := atlas.ReadyCondition(s.Readiness).LastTransitionTime.Sub(s.Failover.At); took > 16*time.Second {
				t.Fatalf("the new host took %v to start %s", took, name)
			}
		}
	})
}
