//go:build integration && soak

//soak:part tenant-faults

package controller

import (
	"fmt"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/talosim/kubeapi"
)

func TestLimitCoversAllGroups(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.activeProd(1, 1, 2)
		for _, group := range []string{"x", "y"} {
			r.update(func(tx store.Tx) error { return createGroup(tx, "prod", group, cloudv1.RoleWorker, 1, nil) })
		}
		r.until("prod has three workers", r.settled("prod", 4))
		most := r.mostDown(r.sim.Machines())
		r.setTalosVersion("1.12.7")
		r.until("the upgrade is done", r.runs("prod", "1.12.7", "1.35.0", 4))
		if n := most(); n != 1 {
			r.Errorf("%d machines were down at once", n)
		}
	})
}

func TestBlockedDrainHalts(t *testing.T) {
	for name, start := range map[string]func(*guarded){
		"restart": (*guarded).restart,
		"patch":   (*guarded).patchWithReboot,
		"upgrade": (*guarded).upgrade,
		"removal": func(g *guarded) { g.scale("prod", "w", 0) },
	} {
		t.Run(name, func(t *testing.T) {
			withGuardedPod(t, 1, 1, "w-0", func(g *guarded) {
				g.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Drain.TimeoutSeconds = 20 })
				start(g)
				g.untilWaitingFor("guard")
				g.whileStopped(func() { <-time.After(30 * time.Second) })
				halt := g.untilHalted(cloudv1.HaltDrainBlocked, "default/db (The disruption budget guard")
				g.checkNoBoot(30*time.Second, g.machine)
				g.override(halt)
				g.until("the operation proceeds", g.disrupted)
			})
		})
	}
}

func TestWorkerJoinsWhileAControlPlaneDrainIsBlocked(t *testing.T) {
	withGuardedPod(t, 1, 1, "cp-0", func(g *guarded) {
		g.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Drain.TimeoutSeconds = 10 })
		g.patchWithReboot()
		g.untilHalted(cloudv1.HaltDrainBlocked, "default/db")
		worker := g.sim.Machine(g.register(1)[0])
		g.scale("prod", "w", 2)
		g.until("the new worker is ready", func() bool { return worker.Config() != nil && worker.State().Ready })
		if g.disrupted() {
			g.Fatal("the control plane was rebooted")
		}
		g.deleteBudget("guard")
		g.until("the rollout resumes by itself", g.settled("prod", 3))
	})
}

func TestOverrideCoversOneDrain(t *testing.T) {
	withGuardedPod(t, 1, 2, "w-0", func(g *guarded) {
		second := g.snapshot("prod").At("w-1")
		g.addPod("replica", func(p kubeapi.Object) {
			p.SetLabels(map[string]string{"app": "db"})
			kubeapi.Set(p, cluster.NodeName(second), "spec", "nodeName")
		})
		budget, _ := g.kube.Get(kubeapi.PodDisruptionBudgets, "default", "guard")
		kubeapi.Set(budget, int64(2), "spec", "minAvailable")
		g.kube.Put(kubeapi.PodDisruptionBudgets, budget)
		g.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Drain.TimeoutSeconds = 10 })

		g.upgrade()
		g.override(g.untilHalted(cloudv1.HaltDrainBlocked, "default/db"))
		g.untilHalted(cloudv1.HaltDrainBlocked, "default/replica")
		g.untilReported("prod", cloudv1.ConditionUpdating, "stopped at w-1")
		g.checkNoBoot(30*time.Second, second)
		g.deleteBudget("guard")
		g.until("the rollout resumes by itself", g.settled("prod", 3))
	})
}

func TestEditsKeepRolloutOnBrokenMachine(t *testing.T) {
	const (
		rebootPatch = "machine: {env: {A: b}}"
		labelPatch  = "machine: {nodeLabels: {edit: v%d}}"
	)
	for name, c := range map[string]struct {
		controlPlanes, workers int
		group, patch           string
		fault                  talosim.FaultKind
	}{
		"API server": {3, 0, "cp", rebootPatch, talosim.HangAPIServer},
		"kubelet":    {1, 2, "w", kubeletPatch, talosim.HangKubelet},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, 0, func(r *env) {
				s := r.activeProd(c.controlPlanes, c.workers, 0)
				first := s.Members(c.group)[0]
				untouched := map[*cloud.Machine]string{}
				for _, m := range cluster.Filter(s.Machines, func(m *cloud.Machine) bool { return m != first }) {
					untouched[m] = string(r.simulated(m).Config())
				}
				original := string(r.simulated(first).Config())
				r.simulated(first).Inject(talosim.Fault{Kind: c.fault})
				r.editGroupOf(first, func(s *cloudv1.NodeGroupSpec) { s.ConfigPatches = []cloudv1.InlinePatch{{Name: "bad", Patch: c.patch}} })
				for edit := range 2 {
					r.untilSent(first)
					r.expireStep(first)
					r.untilHalted(cloudv1.HaltUpdateFailed, cluster.Slot(first))
					r.addInlinePatch(fmt.Sprint("edit", edit), fmt.Sprintf(labelPatch, edit))
					<-time.After(45 * time.Second)
					for m, config := range untouched {
						if string(r.simulated(m).Config()) != config {
							r.Fatalf("after edit %d, the rollout moved on to %s: %s", edit, cluster.Slot(m), r)
						}
					}
				}

				r.whileStopped(func() {
					r.editGroupOf(first, func(s *cloudv1.NodeGroupSpec) { s.ConfigPatches = nil })
					r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.ConfigPatches = nil })
				})
				r.until("the machine is reverted", func() bool { return string(r.simulated(first).Config()) == original })
				r.clear(first)
				r.until("prod is ready", r.settled("prod", len(s.Machines)))
			})
		})
	}
}

// expireStep ages the step of m beyond the machine timeout, which is slow to wait for, once Kubernetes
// has had time to notice a silent kubelet.
func (r *env) expireStep(m *cloud.Machine) {
	r.Helper()
	<-time.After(talosim.Demo.NodeLost + 3*time.Second)
	r.whileStopped(func() {
		uid := r.snapshot("prod").Tenant.UID
		r.update(func(tx store.Tx) error {
			return cluster.RolloutRecord.Update(tx, uid, func(rollout *cluster.Rollout) {
				rollout.StepOf(m.Name).Since = time.Now().Add(-time.Hour)
			})
		})
	})
}

// The only API server is down, so the machine cannot be drained again.
func TestRevertNeedsNoSecondDrain(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		cp := r.activeProd(1, 1, 0).At("cp-0")
		original := string(r.simulated(cp).Config())
		r.simulated(cp).Inject(talosim.Fault{Kind: talosim.HangAPIServer})
		r.addInlinePatch("bad", "machine: {env: {A: b}}")
		r.untilSent(cp)
		r.expireStep(cp)
		r.untilHalted(cloudv1.HaltUpdateFailed, cluster.Slot(cp))
		<-time.After(10 * time.Second)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.ConfigPatches = nil })
		r.until("the machine is reverted", func() bool { return string(r.simulated(cp).Config()) == original })
	})
}

func TestOverrideWaivesAPIServer(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines := r.activeProd(3, 0, 0).Machines
		last := machines[2]
		r.simulated(last).Inject(talosim.Fault{Kind: talosim.HangAPIServer})
		r.addInlinePatch("env", "machine: {env: {A: b}}")
		r.untilSent(last)
		r.expireStep(last)
		r.override(r.untilHalted(cloudv1.HaltUpdateFailed, "API server"))
		r.until("the rollout ends", func() bool { return len(r.snapshot("prod").Rollout.Steps) == 0 })
		r.clear(last)
		r.until("the tenant is ready", r.settled("prod", 3))
	})
}

func TestOverrideSkipsFailedMachine(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		s := r.activeProd(1, 1, 0)
		cp, worker := s.At("cp-0"), s.At("w-0")
		r.simulated(cp).Inject(talosim.Fault{Kind: talosim.FailUpgrade, Reason: "bad disk"})
		r.setTalosVersion("1.12.7")
		r.override(r.untilHalted(cloudv1.HaltUpdateFailed, "bad disk"))
		boots := r.boots(cp)
		r.until("the worker is upgraded", func() bool { return r.simulated(worker).State().TalosVersion == "v1.12.7" })
		r.untilReported("prod", cloudv1.ConditionUpdating, "1 of 2 machines are up to date; skipped by an override")
		if r.boots(cp) != boots {
			r.Error("the skipped machine was rebooted")
		}
		r.clear(cp)
		r.retryUpdates()
		r.until("the upgrade is done", r.runs("prod", "1.12.7", "1.35.0", 2))
	})
}

func TestHealthChecksGateEachMachine(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		s := r.activeProd(1, 2, 0)
		setHealth := r.addStorageCheck(s.Machines[0])
		checkPatched := func(want int) {
			r.Helper()
			if got := r.patched(); got != want {
				r.Fatalf("%d machines are patched, want %d", got, want)
			}
		}
		r.addInlinePatch("sysctl", sysctlPatch)
		halt := r.untilHalted(cloudv1.HaltHealthCheckFailed, "not found")
		checkPatched(0)

		r.override(halt)
		r.until("one machine is patched", func() bool { return r.patched() > 0 })
		setHealth("HEALTH_WARN")
		r.untilHalted(cloudv1.HaltHealthCheckFailed, `"HEALTH_WARN"`)
		checkPatched(1)

		setHealth("HEALTH_OK")
		r.until("the rollout ends", r.settled("prod", 3))
		checkPatched(3)
	})
}

// addStorageCheck adds a health check for a pod on m, which does not exist until setHealth is called.
func (r *env) addStorageCheck(m *cloud.Machine) (setHealth func(string)) {
	r.updateSpec("prod", func(s *cloudv1.TenantSpec) {
		s.HealthChecks = []cloudv1.HealthCheck{
			{APIVersion: "v1", Kind: "Pod", Namespace: "default", Name: "storage", JSONPath: "{.status.message}", Equals: "HEALTH_OK"},
		}
	})
	kube := r.simulated(m).Kubernetes()
	return func(health string) {
		pod := kubeapi.NewObject(kubeapi.Pods, "default", "storage")
		kubeapi.Set(pod, cluster.NodeName(m), "spec", "nodeName")
		kubeapi.Set(pod, health, "status", "message")
		kube.Put(kubeapi.Pods, pod)
	}
}

func TestHealthChecksGateRestartsAndRemovals(t *testing.T) {
	for name, start := range map[string]func(*env, []*cloud.Machine){
		"restart": func(r *env, workers []*cloud.Machine) {
			for _, w := range workers {
				r.editStored(w, func(m *cloud.Machine) { m.Spec.Restart = cloud.NewRestart(m, "once", time.Now()) })
			}
		},
		"remove": func(r *env, _ []*cloud.Machine) { r.scale("prod", "w", 0) },
	} {
		for _, drains := range []bool{true, false} {
			t.Run(fmt.Sprint(name, ", drains: ", drains), func(t *testing.T) {
				inVirtualTime(t, 0, func(r *env) {
					r.activeProd(1, 0, 2) // The control plane then needs no update before the last workers leave.
					r.scale("prod", "w", 2)
					r.until("the workers have joined", r.settled("prod", 3))
					s := r.snapshot("prod")
					workers := s.Members("w")
					boots := r.boots(workers...)
					r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Drain.Disabled = !drains })
					setHealth := r.addStorageCheck(s.At("cp-0"))
					setHealth("HEALTH_WARN")
					start(r, workers)
					halt := r.untilHalted(cloudv1.HaltHealthCheckFailed, "cannot "+name+" w-0")
					if r.boots(workers...) != boots {
						r.Fatal("a worker was stopped while the check failed")
					}

					r.crash()
					r.override(halt)
					r.until("the first worker has rebooted", func() bool { return r.boots(workers...) == boots+1 })
					r.checkNoBoot(90*time.Second, workers[1])
					r.untilHalted(cloudv1.HaltHealthCheckFailed, "cannot "+name+" w-1")

					setHealth("HEALTH_OK")
					r.until("the second worker has rebooted", func() bool { return r.boots(workers...) == boots+2 })
					r.until("no halt remains", func() bool { return len(r.snapshot("prod").Tenant.Status.Halts) == 0 })
				}, "restart")
			})
		}
	}
}

func TestRebootsWaitForThirdControlPlane(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines := r.activeProd(2, 0, 0).Machines
		r.scale("prod", "cp", 3)
		r.addInlinePatch("sysctl", sysctlPatch)
		r.until("a change that needs no reboot is made", func() bool { return r.patched() == 2 })
		r.setTalosVersion("1.12.7")
		r.untilReported("prod", cloudv1.ConditionUpdating, "etcd would lose quorum")
		r.checkNoBoot(time.Minute, machines...)
		r.register(1)
		r.until("the upgrade is done", r.runs("prod", "1.12.7", "1.35.0", 3))
	})
}
