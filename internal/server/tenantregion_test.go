package server

import (
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
)

func TestDowntimeExcuse(t *testing.T) {
	for _, tc := range []struct {
		power    atlasv1.PowerState
		state    atlasv1.State
		cordoned bool
		want     string
	}{
		{atlasv1.PowerRunning, atlasv1.StateRunning, false, ""},
		{atlasv1.PowerRunning, atlasv1.StateFailed, false, ""},
		{atlasv1.PowerRunning, atlasv1.StateUnknown, false, ""},
		{atlasv1.PowerRunning, atlasv1.StateUnknown, true, "maintenance"},
		{atlasv1.PowerRunning, atlasv1.StateStopped, false, "stopped"},
		{atlasv1.PowerStopped, atlasv1.StateUnknown, false, "stopped"},
		{atlasv1.PowerPaused, atlasv1.StateUnknown, false, "paused"},
	} {
		vm := &atlas.VM{Spec: atlasv1.VirtualMachineSpec{Power: tc.power}, Status: atlasv1.VirtualMachineStatus{State: tc.state}}
		got := downtimeExcuse(vm, &atlas.Host{Spec: atlasv1.HostSpec{Unschedulable: tc.cordoned}}, false)
		if (got == "") != (tc.want == "") || !strings.Contains(got, tc.want) {
			t.Errorf("%+v: got %q", tc, got)
		}
	}
}
