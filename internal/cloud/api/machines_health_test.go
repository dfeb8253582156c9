package api

import (
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
)

func TestEndOfBootIsNoWarning(t *testing.T) {
	for want, status := range map[meta.Health]cloudv1.MachineStatus{
		meta.HealthProgressing: {Stage: cloudv1.StageReady, Ready: true},
		meta.HealthWarning:     {Stage: cloudv1.StageConfiguring, LastError: "not ready: etcd"},
	} {
		status.Connected = true
		status.APIServerError = "connection refused"
		m := &cloudv1.Machine{Status: status}
		s := meta.Summary{Health: meta.HealthProgressing, Reason: cloudv1.ReasonNotHealthy}
		deriveMachine(m)
		summarizeMachine(m, &s)
		if s.Health != want {
			t.Errorf("in stage %s, the health is %s, want %s", status.Stage, s.Health, want)
		}
	}
}
