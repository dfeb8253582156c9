package cli

import (
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/server/servertest"
)

func TestMachineNames(t *testing.T) {
	s := newShell(t)
	s.populate()
	s.stub("GET /api/v1/tenants/prod/machines/"+controlPlane+"/logs", 200, "booted\n")
	for _, name := range []string{controlPlane, "prod-control-plane-0", "prod/prod-control-plane-0", "talos-4f2"} {
		has(t, s.ok("describe", "machine", name, "-t", "prod"), controlPlane)
		has(t, s.ok("label", "machine/"+name, "a=b"), "prod-control-plane-0")
		has(t, s.ok("wait", "machine/"+name, "--for=connected"), "prod-control-plane-0")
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
		want(t, j.out.String(), "machine/prod-control-plane-0 restarted")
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

func TestClusterAliasAndScalePreview(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		s.populate()
		has(t, s.ok("create", "cluster", "edge"), "tenant/edge created")
		has(t, s.ok("get", "clusters"), "edge")
		has(t, s.ok("audit", "cluster/edge"), "create-tenant")
		s.ok("label", "machine", "prod-worker-0", "a=b")
		has(t, s.ok("audit", "machine/prod-worker-0"), worker)
		has(t, s.ok("scale", "ng", "prod-worker", "--cluster", "prod", "--count", "0", "--dry-run"), "would wipe Machine prod/prod-worker-0")
		has(t, s.okLine("scale ng/prod/prod-worker --count 0 --dry-run=server"), "would wipe")
		if count := s.ok("get", "ng", "prod/prod-worker", "-o", "jsonpath={.spec.count}"); count[0] == '0' {
			t.Error("the dry run scaled the node group")
		}
	})
}

func TestMessagesUseDisplayNames(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		s.populate()
		has(t, s.okLine("delete machine 10.0.0.7 --dry-run"), "delete Machine 10.0.0.7")
		s.ok("annotate", "machine", worker, meta.AnnotationProtected+"=true")
		s.refuses(map[string]string{
			"delete machine prod-worker-0":        "prod/prod-worker-0 is protected",
			"delete machine prod-control-plane-0": "machine prod-control-plane-0 is the only",
		})
		for _, command := range []string{"events", "status"} {
			if out := s.okLine(command); strings.Contains(out, worker) {
				t.Errorf("%s shows an ID:\n%s", command, out)
			}
		}
	})
}
