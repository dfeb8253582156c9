//go:build integration && soak

//soak:part tenant-faults

package controller

import (
	"bytes"
	"errors"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/talosim/kubeapi"
)

// editByHand replaces text in the configuration of m, as a user would with talosctl.
func (r *env) editByHand(m *cloud.Machine, old, replacement string) {
	r.Helper()
	config := bytes.ReplaceAll(r.simulated(m).Config(), []byte(old), []byte(replacement))
	err := r.access.Call(r.Context(), m, func(c *machineapi.Client) error {
		_, err := c.Configure(r.Context(), config)
		return err
	})
	if err != nil {
		r.Fatal(err)
	}
}

func TestScaleDownIgnoresLaterFailure(t *testing.T) {
	withGuardedPod(t, 1, 2, "w-1", func(g *guarded) {
		other := g.snapshot("prod").At("w-0")
		g.scale("prod", "w", 1)
		g.untilWaitingFor("guard")
		g.unplug(other)
		<-time.After(20 * time.Second)
		g.clear(other)
		g.deleteBudget("guard")
		g.until("prod has shrunk", g.settled("prod", 2))
		if g.simulated(other).Config() == nil {
			g.Error("the machine that failed after the scale-down was wiped")
		}
	})
}

func TestSilentKubeletKeepsItsBudget(t *testing.T) {
	withGuardedPod(t, 1, 1, "w-0", func(g *guarded) {
		g.addPod("web", func(kubeapi.Object) {})
		g.simulated(g.machine).Inject(talosim.Fault{Kind: talosim.HangKubelet})
		g.editGroupOf(g.machine, func(s *cloudv1.NodeGroupSpec) {
			s.ConfigPatches = []cloudv1.InlinePatch{{Name: "bad", Patch: kubeletPatch}}
		})
		g.until("the kubelet is silent", func() bool { return !g.stored().Status.Ready && g.stored().Status.Connected })
		<-time.After(2 * talosim.Demo.NodeLost)
		g.scale("prod", "w", 0)
		g.untilHalted(cloudv1.HaltDrainBlocked, "the kubelet is not reporting; waiting for pods default/db")
		g.checkNoBoot(10*time.Second, g.machine)
		g.deleteBudget("guard")
		g.until("the machine is removed", g.settled("prod", 1))
	})
}

func TestReturningControlPlaneIsDrained(t *testing.T) {
	withGuardedPod(t, 3, 0, "cp-2", func(g *guarded) {
		g.unplug(g.machine)
		g.scale("prod", "cp", 2)
		g.until("the machine is out of etcd", func() bool { return g.snapshot("prod").Departed(g.stored()) })
		g.clear(g.machine)
		g.untilWaitingFor("guard")
		g.deleteBudget("guard")
		g.until("the machine is removed", g.settled("prod", 2))
	})
}

func TestRestartsAndRemovalsShareTheLimit(t *testing.T) {
	withGuardedPod(t, 1, 4, "w-0", func(g *guarded) {
		g.deleteBudget("guard")
		s := g.snapshot("prod")
		most := g.mostDown([]*talosim.Machine{g.simulated(s.At("w-0")), g.simulated(s.At("w-1")), g.simulated(s.At("cp-0"))})
		for _, m := range s.Machines[:3] {
			g.editStored(m, func(m *cloud.Machine) { m.Spec.Restart = cloud.NewRestart(m, "once", time.Now()) })
		}
		for _, m := range s.Machines[3:] { // Otherwise the scale-down could choose a machine that is restarting.
			g.editStored(m, func(m *cloud.Machine) { m.Annotations[cloudv1.AnnotationDeleteMachine] = "true" })
		}
		g.scale("prod", "w", 2)
		g.until("prod has shrunk", func() bool {
			current := g.snapshot("prod")
			stopped := cluster.Filter(current.Machines, func(m *cloud.Machine) bool {
				removal := current.Removals.Of(cluster.Slot(m))
				return m.Spec.Restart.InProgress() || (removal != nil && removal.Committed && !removal.Destroyable)
			})
			if len(stopped) > 1 {
				g.Fatalf("%d machines are stopped at once", len(stopped))
			}
			return g.settled("prod", 3)()
		})
		if n := most(); n != 1 {
			g.Errorf("%d machines rebooted at once", n)
		}
	})
}

func TestDeadWorkerHaltsRestartAndRemoval(t *testing.T) {
	for name, start := range map[string]func(*guarded){
		"restart": (*guarded).restart,
		"remove":  func(g *guarded) { g.delete(cloud.Machines.Kind.Name, g.machine.Name) },
	} {
		t.Run(name, func(t *testing.T) {
			withGuardedPod(t, 1, 2, "w-0", func(g *guarded) {
				g.deleteBudget("guard")
				g.unplug(g.snapshot("prod").At("w-1"))
				start(g)
				halt := g.untilHalted(cloudv1.HaltMachinesUnavailable, "cannot "+name+" w-0")
				if g.disrupted() || g.cordoned() {
					g.Fatal("the machine was taken out of service")
				}
				g.override(halt)
				g.until("the operation proceeds", g.disrupted)
			})
		})
	}
}

func TestRestartWaitsForNode(t *testing.T) {
	withGuardedPod(t, 1, 1, "w-0", func(g *guarded) {
		g.deleteBudget("guard")
		g.simulated(g.machine).Inject(talosim.Fault{Kind: talosim.HangKubelet})
		g.restart()
		g.until("the machine reboots", g.disrupted)
		<-time.After(time.Minute)
		if r := g.stored().Spec.Restart; !r.Pending() {
			g.Fatalf("the restart ended although the kubelet has not reported: %+v", r)
		}
		g.clear(g.machine)
		g.until("the restart ends", g.settled("prod", 2))
	})
}

func TestUndrainedRestartNeedsNoKubernetesAPI(t *testing.T) {
	withGuardedPod(t, 1, 0, "cp-0", func(g *guarded) {
		g.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Drain.Disabled = true })
		g.simulated(g.machine).Inject(talosim.Fault{Kind: talosim.HangAPIServer})
		g.restart()
		g.until("the restart succeeds", func() bool { return g.stored().Spec.Restart.FinishedAt != nil })
	})
}

func TestKubernetesUpgradeByHandIsNotReverted(t *testing.T) {
	for name, resolve := range map[string]func(*env, cloudv1.Halt) (version string){
		"catch up": func(r *env, _ cloudv1.Halt) string {
			r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.KubernetesVersion = "1.35.1" })
			return "1.35.1"
		},
		"override": func(r *env, halt cloudv1.Halt) string {
			r.override(halt)
			return "1.35.0"
		},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, 0, func(r *env) {
				m := r.activeProd(1, 0, 0).At("cp-0")
				r.editByHand(m, ":v1.35.0", ":v1.35.1")
				halt := r.untilHalted(cloudv1.HaltVersionAhead, "set kubernetesVersion to 1.35.1")
				if !strings.Contains(string(r.simulated(m).Config()), "kubelet:v1.35.1") {
					r.Fatal("the machine was downgraded")
				}
				r.until("the machine runs the spec's version", r.runs("prod", "1.12.6", resolve(r, halt), 1))
			})
		})
	}
}

func TestUnsafeChangeCannotBeOverridden(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		m := r.activeProd(1, 0, 0).At("cp-0")
		r.editByHand(m, "dnsDomain: cluster.local", "dnsDomain: other.local")
		r.untilCondition(cloudv1.ConditionHalted, "cluster DNS domain would change")
		tenant := r.snapshot("prod").Tenant
		if _, err := cloud.OverrideHalt(tenant, tenant.Status.Halts[0].ID, "test"); !errors.Is(err, cloud.ErrRefused) {
			r.Errorf("override: error = %v, want a refusal", err)
		}
		r.editByHand(m, "dnsDomain: other.local", "dnsDomain: cluster.local")
		r.until("the halt ends", func() bool { return r.settled("prod", 1)() && len(r.snapshot("prod").Tenant.Status.Halts) == 0 })
	})
}

func TestEndpointOverrideOutlastsAnotherHalt(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		m := r.activeProd(1, 0, 0).At("cp-0")
		vip := r.freeAddresses(1)[0].String()
		patch := r.giveVIP(m, vip)
		r.untilCurrent("prod", 1)

		r.addStorageCheck(m)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.ControlPlaneEndpoint = cloud.EndpointAt(vip + ".test") })
		r.delete(cloud.ConfigPatches.Kind.Name, patch)
		r.override(r.untilHalted(cloudv1.HaltEndpointAtRisk, vip))
		r.override(r.untilHalted(cloudv1.HaltHealthCheckFailed, "not found"))
		r.until("the virtual IP is gone", func() bool { return !strings.Contains(string(r.simulated(m).Config()), "ip: "+vip) })
	})
}
