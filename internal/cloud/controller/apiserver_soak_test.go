//go:build integration && soak

//soak:part tenant-faults

package controller

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/talosim"
)

// Whatever happens to the first machine, the rollout goes no further while its API server is down.
func TestUpgradeWaitsForEachAPIServer(t *testing.T) {
	withGuardedPod(t, 3, 0, "cp-0", func(g *guarded) {
		machines := g.snapshot("prod").ControlPlane()
		first := g.simulated(g.machine)
		setPatch := func(patch string) {
			g.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.ConfigPatches = []cloudv1.InlinePatch{{Name: "repair", Patch: patch}} })
		}
		checkHalted := func(when string) {
			g.Helper()
			<-time.After(time.Minute)
			serving := cluster.Filter(machines, func(m *cloud.Machine) bool { return g.access.ProbeAPIServer(g.Context(), m, time.Second).Ready })
			upgraded := cluster.Filter(g.snapshot("prod").Machines, func(m *cloud.Machine) bool { return m.Status.KubernetesVersion != "1.35.0" })
			if len(serving) != 2 || len(upgraded) != 0 {
				g.Fatalf("%s: %d API servers are ready and %d kubelets are upgraded, want 2 and 0", when, len(serving), len(upgraded))
			}
		}
		for _, m := range machines {
			g.simulated(m).Inject(talosim.Fault{Kind: talosim.HangAPIServer})
		}

		g.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.KubernetesVersion = "1.35.1" })
		g.untilReported("prod", cloudv1.ConditionUpdating, "API server: cannot reach")
		checkHalted("during the step")

		setPatch(`machine: {sysctls: {vm.swappiness: "7"}}`)
		g.until("the machine has the patch", func() bool { return hasSysctl(first) })
		checkHalted("after a patch that did not help")

		setPatch("machine: {env: {A: b}}")
		g.untilWaitingFor("guard")
		g.unplug(g.machine)
		g.untilReported("prod", cloudv1.ConditionUpdating, "stopped at")
		first.Clear(talosim.NetworkRefuse)
		checkHalted("after an interrupted drain")

		g.deleteBudget("guard")
		g.until("the retry reboots the machine", g.disrupted)
		checkHalted("after a retry")

		for _, m := range machines {
			g.clear(m)
		}
		g.timeout *= 2 // Two more machines reboot.
		g.until("the upgrade is done", g.runs("prod", "1.12.6", "1.35.1", 3))
	})
}

func TestOperationsWaitForTheOtherAPIServers(t *testing.T) {
	for name, request := range map[string]func(*env, *cloud.Machine){
		"restart": func(r *env, m *cloud.Machine) {
			r.editStored(m, func(m *cloud.Machine) { m.Spec.Restart = cloud.NewRestart(m, "a", time.Now()) })
		},
		"removal": func(r *env, m *cloud.Machine) { r.delete(cloud.Machines.Kind.Name, m.Name) },
		"upgrade": func(r *env, _ *cloud.Machine) { r.setTalosVersion("1.12.7") },
	} {
		for _, atEndpoint := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", broken endpoint: ", atEndpoint), func(t *testing.T) {
				inVirtualTime(t, 0, func(r *env) {
					s := r.activeProd(3, 0, 1)
					broken := cluster.Find(s.Machines, func(m *cloud.Machine) bool { return s.AtEndpoint(m) == atEndpoint })
					serving := cluster.Filter(s.Machines, func(m *cloud.Machine) bool { return m != broken })
					r.simulated(broken).Inject(talosim.Fault{Kind: talosim.HangAPIServer})
					r.simulated(broken).PowerCycle()
					<-time.After(time.Minute)

					request(r, serving[0])
					r.checkNoBoot(2*time.Minute, serving...)
					r.untilHalted(cloudv1.HaltHealthCheckFailed, "the API server of "+cluster.Slot(broken))
					r.clear(broken)
					r.until("the operation is done", r.current(3))
				}, "restart")
			})
		}
	}
}

// Talos reports a machine as ready whether or not its API server listens.
func TestMachineWithoutItsAPIServerIsNotReady(t *testing.T) {
	for _, size := range []int{1, 3} {
		t.Run(fmt.Sprint(size, " machines"), func(t *testing.T) {
			inVirtualTime(t, 0, func(r *env) {
				s := r.activeProd(size, 0, 0)
				broken := cluster.Find(s.Machines, func(m *cloud.Machine) bool { return size == 1 || !s.AtEndpoint(m) })
				r.simulated(broken).Inject(talosim.Fault{Kind: talosim.HangAPIServer})
				r.simulated(broken).PowerCycle()
				<-time.After(time.Minute)

				s = r.snapshot("prod")
				for _, m := range s.Machines {
					if isTrue(m.Status.Conditions, meta.ConditionReady) == (m.Name == broken.Name) {
						r.Errorf("%s is broken, and %s has the conditions %v", broken.Name, m.Name, m.Status.Conditions)
					}
				}
				if s.Tenant.Status.Ready || s.Group("cp").Status.Ready {
					r.Error("the tenant or its control plane is ready")
				}
				r.clear(broken)
				r.until("the tenant has recovered", r.settled("prod", size))
			})
		})
	}
}

func TestOverrideWaivesTheOtherAPIServers(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines := r.activeProd(3, 0, 0).Machines
		r.simulated(machines[2]).Inject(talosim.Fault{Kind: talosim.HangAPIServer})
		r.simulated(machines[2]).PowerCycle()
		<-time.After(time.Minute)

		boots := r.boots(machines[1])
		r.editStored(machines[1], func(m *cloud.Machine) { m.Spec.Restart = cloud.NewRestart(m, "a", time.Now()) })
		<-time.After(2 * time.Minute)
		r.override(r.untilHalted(cloudv1.HaltHealthCheckFailed, "the API server of"))
		r.until("the machine has rebooted", func() bool { return r.boots(machines[1]) > boots })
	}, "restart")
}

func TestLastAPIServerIsNotStoppedWhileItsPeersAreUnready(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		s := r.activeProd(3, 0, 0)
		last := cluster.Find(s.Machines, s.AtEndpoint)
		for _, m := range cluster.Filter(s.Machines, func(m *cloud.Machine) bool { return m != last }) {
			r.simulated(m).Inject(talosim.Fault{Kind: talosim.HangAPIServer})
			r.simulated(m).PowerCycle()
			<-time.After(time.Minute)
			r.simulated(m).Inject(talosim.Fault{Kind: talosim.LoseKubernetesAPI})
		}
		<-time.After(2 * time.Minute)

		r.editStored(last, func(m *cloud.Machine) { m.Spec.Restart = cloud.NewRestart(m, "a", time.Now()) })
		r.checkNoBoot(2*time.Minute, last)
		r.untilHalted(cloudv1.HaltHealthCheckFailed, "the API server of")
	}, "restart")
}

func TestScaleDownKeepsAWorkingAPIServer(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		broken := r.activeProd(3, 0, 0).At("cp-0")
		r.simulated(broken).Inject(talosim.Fault{Kind: talosim.HangAPIServer})
		r.simulated(broken).PowerCycle()
		<-time.After(time.Minute)

		r.scale("prod", "cp", 1)
		r.timeout *= 3
		r.until("one working machine is left", r.settled("prod", 1))
	})
}

func TestNewWorkerWaitsForTheAPIServerUpgrade(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.activeProd(1, 1, 1)
		r.whileStopped(func() {
			r.setTalosVersion("1.12.7")
			r.setKubernetesVersion("1.35.1")
			r.scale("prod", "w", 2)
		})
		r.until("the new worker is configured", func() bool {
			m := r.snapshot("prod").At("w-1")
			return m != nil && r.simulated(m).Config() != nil
		})
		if config := r.simulated(r.snapshot("prod").At("cp-0")).Config(); !bytes.Contains(config, []byte("kube-apiserver:v1.35.1")) {
			r.Error("the worker joined before the API server was upgraded")
		}
	})
}

func TestMachineJoinsAHaltedUpgradeAtTheOldVersion(t *testing.T) {
	for name, c := range map[string]struct {
		join     func(*env)
		machines int
	}{
		"worker":        {func(r *env) { r.scale("prod", "w", 2) }, 3},
		"control plane": {func(r *env) { r.scale("prod", "cp", 3) }, 4},
		"blank disk":    {func(r *env) { r.simulated(r.snapshot("prod").At("w-0")).BlankDisk() }, 2},
		"image pinned for one machine": {func(r *env) {
			m := r.snapshot("prod").At("w-0")
			r.patchMachine(m, "machine: {kubelet: {image: mirror.test/kubelet:v1.35.1}}")
			r.simulated(m).BlankDisk()
		}, 2},
		"pinned image": {func(r *env) {
			r.addInlinePatch("mirror", "machine: {kubelet: {image: mirror.test/kubelet:v1.35.1-fat}}")
			r.scale("prod", "w", 2)
		}, 3},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, 0, func(r *env) {
				setHealth := r.addStorageCheck(r.activeProd(1, 1, 2).At("cp-0"))
				r.setKubernetesVersion("1.35.1")
				r.untilHalted(cloudv1.HaltHealthCheckFailed, "not found")
				count := func(image string) (n int) {
					for _, m := range r.sim.Machines() {
						n += bytes.Count(m.Config(), []byte(image))
					}
					return n
				}
				untilKubeletsRun := func(version string) {
					r.until("all kubelets run "+version, func() bool {
						if count("kubelet:v1.35.1") > 0 && count("kube-apiserver:v1.35.0") > 0 {
							r.Fatal("a kubelet is newer than an API server")
						}
						return count("kubelet:v"+version) == c.machines
					})
				}
				c.join(r)
				untilKubeletsRun("1.35.0")
				setHealth("HEALTH_OK")
				untilKubeletsRun("1.35.1")
				r.until("the rollout ends", r.settled("prod", c.machines))
			})
		})
	}
}

func TestRestartedMachineIsNeverReadyWithoutItsAPIServer(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		m := r.activeProd(3, 0, 0).At("cp-2")
		r.simulated(m).Inject(talosim.Fault{Kind: talosim.HangAPIServer})
		r.editStored(m, func(m *cloud.Machine) { m.Spec.Restart = cloud.NewRestart(m, "a", time.Now()) })
		r.until("the restart has finished", func() bool { return !r.snapshot("prod").At("cp-2").Spec.Restart.Pending() })
		for range 300 {
			if isTrue(r.snapshot("prod").At("cp-2").Status.Conditions, meta.ConditionReady) {
				r.Fatal("the machine is ready")
			}
			<-time.After(100 * time.Millisecond)
		}
	}, "restart")
}
