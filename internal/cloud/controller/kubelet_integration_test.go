//go:build integration

package controller

import (
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/talosim"
)

func (r *env) setKubernetesVersion(version string) {
	r.Helper()
	r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.KubernetesVersion = version })
}

func (r *env) untilSent(m *cloud.Machine) {
	r.Helper()
	r.until("the machine has accepted a change", func() bool {
		step := r.snapshot("prod").Rollout.StepOf(m.Name)
		return step != nil && !step.Sent.IsZero()
	})
}

// checkHaltsAtSilentKubelet calls change, which must restart the kubelets of the machines. They then
// do not report, so the other machines must be left alone until the first has recovered.
func (r *env) checkHaltsAtSilentKubelet(machines []*cloud.Machine, change func()) {
	for _, m := range machines {
		r.simulated(m).Inject(talosim.Fault{Kind: talosim.HangKubelet})
	}
	change()
	r.untilSent(machines[0])
	for deadline := time.Now().Add(3 * talosim.Demo.NodeLost); time.Now().Before(deadline); <-time.After(r.sampleInterval) {
		s := r.snapshot("prod")
		movedOn := s.Rollout.StepOf(machines[0].Name) == nil || len(s.Rollout.Steps) > 1
		if movedOn || isTrue(s.Machine(machines[0].Name).Status.Conditions, meta.ConditionReady) {
			r.Fatalf("the rollout went past a kubelet that does not report: %s", r)
		}
	}
	for _, m := range machines {
		r.clear(m)
	}
	size := len(r.snapshot("prod").Machines)
	r.until("the rollout resumes", func() bool { return r.settled("prod", size)() && r.upToDate("prod") })
}

func TestUpgradeWaitsForEachKubelet(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		workers := r.activeProd(1, 2, 0).Members("w")
		r.checkHaltsAtSilentKubelet(workers, func() { r.setKubernetesVersion("1.35.1") })
	})
}

func TestMachineWithoutTheKubernetesAPIIsNotReady(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		worker := r.activeProd(1, 2, 0).At("w-1")
		r.simulated(worker).Inject(talosim.Fault{Kind: talosim.LoseKubernetesAPI})
		r.until("prod is not ready", func() bool {
			status := r.snapshot("prod").Tenant.Status
			return !status.Ready && !isTrue(status.Conditions, meta.ConditionReady)
		})
		if !r.simulated(worker).State().Ready {
			r.Fatal("Talos has noticed the fault, so the test proves nothing")
		}
		if s := r.snapshot("prod"); s.CheckLimit(s.At("w-0")) == nil {
			r.Error("the other worker may be stopped too")
		}
		controlPlane := r.simulated(r.snapshot("prod").At("cp-0"))
		controlPlane.PowerOff()
		<-time.After(time.Minute)
		if r.snapshot("prod").At("w-1").Status.Ready {
			r.Error("an outage of the Kubernetes API has made the worker ready")
		}
		controlPlane.PowerOn()
		r.clear(worker)
		r.until("prod is ready again", r.settled("prod", 3))
	})
}
