//go:build integration && soak

//soak:part vm-scenarios

package metal

import (
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
)

func TestAddressOfVMOnAnotherHostIsNotClaimed(t *testing.T) {
	t.Parallel()
	p := newPair(t)
	p.a.create("first", p.a.spec(p.address))
	p.a.waitConverged("first")

	p.b.create("second", p.b.spec(p.address))
	o := p.b.until("second", "fails", func(v *metalv1.VM) bool { return v.Observed.Error != nil }).Observed
	explained := o.Error.Reason == metalv1.ReasonAddressInUse && o.Error.Address.String() == p.address && strings.Contains(o.Error.Message, "MAC")
	if !explained || o.StartedAt != nil {
		t.Errorf("want a conflict and no process: %s", toJSON(o))
	}

	p.b.must(p.b.atlas().SetNetwork(t.Context(), "second", p.b.spec(public(2)).Network))
	p.b.until("second", "runs", func(v *metalv1.VM) bool { return v.Observed.State == metalv1.StateRunning && v.Observed.Error == nil })
}
