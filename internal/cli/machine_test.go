package cli

import (
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/server/servertest"
)

func TestMachineNames(t *testing.T) {
	s := newShell(t)
	s.populate()
	s.stub("GET /api/v1/tenants/prod/machines/"+controlPlane+"/logs", 200, "booted\n")
	for _, name := range []string{controlPlane, "prod-control-plane-0", "prod/prod-control-plane-0", "talos-4f2"} {
		has(t, s.ok("describe", "machine", name, "-t", "prod"), controlPlane)
		has(t, s.ok("label", "machine/"+name, "a=b"), controlPlane)
		has(t, s.ok("wait", "machine/"+name, "--for=connected"), controlPlane)
		want(t, s.ok("logs", "-f", "machine/"+name), "booted")
	}
	for name, message := range map[string]string{"nothing": "not found", "-": "not found", "lab/talos-4f2": "not found", "a1b2c3d4": "matches 3 machines", unassigned: "not assigned"} {
		has(t, s.fails("restart", "machine", name), message)
	}
}

func TestRestartMachine(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		s.populate()
		s.putMachine(worker, cloudv1.MachineStatus{Stage: cloudv1.StageReady, Ready: true, Connected: true})
		j := s.background("restart", "--wait", "machine/talos-4f2", "machine/prod-worker-0")
		if len(j.code) > 0 {
			t.Fatalf("exited early: %s", &j.err)
		}
		now := time.Now()
		servertest.Put(t, s.server, cloud.Machines, controlPlane, func(m *cloud.Machine) {
			m.Spec.Restart.FinishedAt = &now
			m.Status.APIServerError = "connection refused"
		})
		<-time.After(time.Minute)
		if out := j.out.String(); out != "" {
			t.Errorf("printed %q while the API server is down", out)
		}
		has(t, s.ok("get", "machines", "-o", "wide"), "API server: connection refused")
		servertest.Put(t, s.server, cloud.Machines, controlPlane, func(m *cloud.Machine) { m.Status.APIServerError = "" })
		servertest.Put(t, s.server, cloud.Machines, worker, func(m *cloud.Machine) {
			m.Spec.Restart.FailedAt, m.Spec.Restart.Message = &now, "boot failed"
		})
		j.exits(t, 1, "boot failed")
		want(t, j.out.String(), "machine/"+controlPlane+" restarted")
	})
}

func TestCancelRestart(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		s.populate()
		has(t, s.fails("restart", "machine", controlPlane, "--wait", "--timeout", "1s"), "--cancel")
		has(t, s.ok("restart", "machine", controlPlane, "--cancel"), "restart canceled")
		has(t, s.fails("restart", "machine", controlPlane, "--cancel"), "no pending restart")

		s.ok("restart", "machine", controlPlane)
		servertest.Put(t, s.server, cloud.Machines, controlPlane, func(m *cloud.Machine) { m.Spec.Restart.StartedAt = new(time.Now()) })
		has(t, s.fails("restart", "machine", controlPlane, "--cancel"), "told to reboot")
	})
}
