package cli

import (
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/server/servertest"
)

func TestGetWatch(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		s.populate()
		j := s.background("get", "tenants", "-w")
		j.out.await(t, "forming")
		s.server.CancelRequests()
		s.setTenantStatus("prod", readyTenant())
		j.out.await(t, "prod   active")
		servertest.Remove(t, s.server, cloud.Tenants, "lab")
		j.out.await(t, "tenant/lab deleted")
		j.interrupt()
		j.exits(t, 130)
		golden(t, "watch", j.out.String())
	})
}

func TestWatchEvents(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		j := s.background("watch", "machines", "-o", "wide")
		s.populate()
		servertest.Remove(t, s.server, cloud.Machines, unassigned)
		j.out.await(t, "DELETED")
		has(t, j.out.String(), "EVENT ")

		j = s.background("watch", "tenant", "prod", "-o", "jsonpath={.type} {.object.metadata.name}")
		j.out.await(t, "ADDED prod\n")
		servertest.Remove(t, s.server, cloud.Tenants, "prod")
		j.exits(t, 0)
		want(t, j.out.String(), "ADDED prod", "DELETED prod")
	})
}

func TestCreateWaitShowsProgress(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		j := s.background("create", "tenant", "prod", "--control-planes", "1", "--wait")
		j.err.await(t, "tenant prod: forming")
		s.putApply(cloudv1.Apply{
			ID: "1", Result: cloudv1.ApplyRunning, Phase: "applying", Plan: cloudv1.PlanSummary{Add: 3},
			Resources: []cloudv1.ApplyResource{{Address: `vm.machine["prod-control-plane-0"]`, Action: "create", State: "done", Seconds: 1}},
		})
		j.err.await(t, "apply: vm.machine[prod-control-plane-0] created (1.0s)")
		s.putMachine(controlPlane, cloudv1.MachineStatus{Stage: cloudv1.StageInstalling})
		j.err.await(t, "machine prod-control-plane-0 (10.0.0.5:50000): installing")
		s.putApply(cloudv1.Apply{ID: "1", Result: "failed", Seconds: 2, Error: "invalid configuration"})
		j.err.await(t, "! apply failed after 2.0s: invalid configuration")
		s.server.CancelRequests()
		s.putMachine(controlPlane, cloudv1.MachineStatus{Stage: cloudv1.StageReady, Ready: true})
		s.setTenantStatus("prod", readyTenant())
		j.exits(t, 0, "): ready\n")
		want(t, j.out.String(), "tenant/prod created", "node-group/prod-control-plane created")
	})
}

func TestDeleteWaits(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		s.populate()
		j := s.background("delete", "machine", "prod-worker-0", "--scale-down")
		j.out.await(t, "machine/prod-worker-0 is being deleted")
		want(t, s.ok("get", "ng", "prod/prod-worker", "-o", "jsonpath=.spec.count"), "0")
		servertest.Remove(t, s.server, cloud.Machines, worker)
		j.exits(t, 0)

		j = s.background("delete", "tenant", "prod")
		j.err.await(t, "machine prod-control-plane-0 ")
		servertest.Put(t, s.server, cloud.Machines, controlPlane, func(m *cloud.Machine) { m.Labels = nil })
		j.err.await(t, "machine prod-control-plane-0 (10.0.0.5:50000): released")
		servertest.Remove(t, s.server, cloud.Tenants, "prod")
		j.exits(t, 0)
		want(t, j.out.String(), "tenant/prod is being deleted", "tenant/prod deleted")
	})
}

func (s *shell) waitTimesOut(reason string, args ...string) {
	s.t.Helper()
	has(s.t, s.fails(append([]string{"wait", "--timeout=100ms"}, args...)...), "timed out after 100ms: "+reason)
}

func TestWaitGoals(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		s.populate()
		s.waitTimesOut("Ready is False: 1 machine is not ready", "tenant/prod")
		s.ok("wait", "tenant/prod", "--for=condition=Ready=False")
		s.ok("wait", "tenant/prod", "--for=available")
		s.ok("wait", "tenant/lab", "--timeout=0")
		has(t, s.fails("wait", "tenant/prod", "--timeout=0"), "1 machine is not ready")
		s.setTenantStatus("prod", cloudv1.TenantStatus{
			Phase: cloudv1.PhaseForming, Machines: cloudv1.MachineCounts{Total: 2, Healthy: 1},
			Conditions: condition(cloudv1.ConditionMachinesMissing, meta.ConditionTrue, "register one"),
		})
		s.waitTimesOut("phase is forming; 1 of 2 machines are healthy; MachinesMissing: register one", "tenant/prod", "--for=active")
		s.waitTimesOut("generation 1 has not been observed", "ng/prod-worker", "-t", "prod")
		want(t, s.ok("wait", "tenant/prod", "--for=condition=MachinesMissing"), "tenant/prod condition met")
		want(t, s.ok("wait", "tenant/prod", "--for=forming"), "tenant/prod condition met")
		want(t, s.ok("wait", "tenant/none", "--for=delete"), "tenant/none deleted")
	})
}

func TestWaitIgnoresStaleStatus(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		s.populate()
		for _, change := range [][]string{
			{"scale", "ng", "prod/prod-worker", "--count", "2"},
			{"apply", "-f", s.file("patch.yaml", patchYAML)},
			{"delete", "patch", "prod/swap"},
			{"patch", "tenant/prod", "-p", "spec: {kubernetesVersion: 1.35.1}"},
		} {
			s.setTenantStatus("prod", readyTenant())
			s.ok("wait", "tenant/prod")
			s.ok(change...)
			for _, goal := range []string{"ready", "condition=Ready", "active", "Active"} {
				s.waitTimesOut("", "tenant/prod", "--for="+goal)
			}
		}
	})
}

func TestWaitIgnoresStaleStreamState(t *testing.T) {
	withNodes(t, func(_ *testing.T, s *shell, a *testAgent) {
		for _, file := range []string{"orders.yaml", "ticker.yaml"} {
			s.ok("run", "stream/local/orders", "-f", file)
			s.waitTimesOut("", "stream/local/orders", "--for=running")
			a.converge("orders")
			s.ok("wait", "stream/local/orders", "--for=running")
		}
	})
}

func TestWaitFailsOnFailedApply(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		s.ok("create", "tenant", "prod")
		s.putApply(cloudv1.Apply{ID: "1", Result: "failed", Error: "quota exceeded"})
		for _, goal := range []string{"ready", "Ready", "condition=Ready=True"} {
			has(t, s.fails("wait", "apply/prod/1", "--for="+goal), "apply/prod/1: quota exceeded")
		}
		s.ok("wait", "apply/prod/2", "--for=deleted")
	})
}

func TestWaitInterrupted(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		s.ok("create", "tenant", "prod")
		j := s.background("wait", "tenant/prod")
		j.err.await(t, "forming")
		j.interrupt()
		j.exits(t, 130, "freehold wait tenant/prod --for=ready")
		if strings.Contains(j.err.String(), "error") {
			t.Error(j.err.String())
		}
	})
}
