package cloud

import (
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

func TestDisplayStage(t *testing.T) {
	lost := &time.Time{}
	for want, status := range map[cloudv1.Stage]cloudv1.MachineStatus{
		"initializing": {},
		"maintenance":  {Stage: cloudv1.StageInitializing, Connected: true, Maintenance: true},
		"unreachable":  {Stage: cloudv1.StageReady, Ready: true, DisconnectedAt: lost},
		"restarting":   {Stage: cloudv1.StageRestarting, DisconnectedAt: lost},
		"not-ready":    {Stage: cloudv1.StageReady, Connected: true},
		"ready":        {Stage: cloudv1.StageReady, Connected: true, Ready: true},
	} {
		if got := DisplayStage(&Machine{Status: status}); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}
