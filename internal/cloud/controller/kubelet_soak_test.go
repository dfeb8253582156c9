//go:build integration && soak

//soak:part tenant-faults

package controller

import (
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/talosim/kubeapi"
	"freehold.dev/freehold/internal/testkit/bubble"
)

const (
	kubeletPatch = `machine: {kubelet: {extraArgs: {v: "2"}}}`
	sysctlPatch  = `machine: {sysctls: {vm.swappiness: "7"}}`
)

func (r *env) addInlinePatch(name, patch string) {
	r.Helper()
	r.updateSpec("prod", func(s *cloudv1.TenantSpec) {
		s.ConfigPatches = append(s.ConfigPatches, cloudv1.InlinePatch{Name: name, Patch: patch})
	})
}

func TestRolloutHaltsAtSilentKubelet(t *testing.T) {
	for name, scenario := range map[string]func(*env){
		"settings": func(r *env) {
			r.checkHaltsAtSilentKubelet(r.activeProd(1, 2, 0).Members("w"), func() { r.addInlinePatch("kubelet", kubeletPatch) })
		},
		"reboot": func(r *env) {
			r.checkHaltsAtSilentKubelet(r.activeProd(1, 2, 0).Members("w"), func() { r.addInlinePatch("env", "machine: {env: {A: b}}") })
		},
		"settings without a CNI": func(r *env) {
			r.register(3)
			r.createTenant("prod", 1, 2)
			r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Plugins.CNI.Type = cloud.CNINone })
			r.until("prod is active", r.settled("prod", 3))
			r.checkHaltsAtSilentKubelet(r.snapshot("prod").Members("w"), func() { r.addInlinePatch("kubelet", kubeletPatch) })
		},
		"settings, then another patch": func(r *env) {
			machines := r.activeProd(3, 0, 0).Machines
			r.checkHaltsAtSilentKubelet(machines, func() {
				r.addInlinePatch("kubelet", kubeletPatch)
				r.untilSent(machines[0])
				r.addInlinePatch("sysctl", sysctlPatch)
			})
		},
		"settings with an API server upgrade": func(r *env) {
			r.checkHaltsAtSilentKubelet(r.activeProd(3, 0, 0).Machines, func() {
				r.whileStopped(func() {
					r.addInlinePatch("kubelet", kubeletPatch)
					r.setKubernetesVersion("1.35.1")
				})
			})
		},
		"revert to the version that the Node shows": func(r *env) {
			machines := r.activeProd(1, 0, 0).Machines
			r.checkHaltsAtSilentKubelet(machines, func() {
				r.setKubernetesVersion("1.35.1")
				r.untilReported("prod", cloudv1.ConditionUpdating, "which still shows v1.35.0")
				r.setKubernetesVersion("1.35.0")
			})
		},
	} {
		t.Run(name, func(t *testing.T) { inVirtualTime(t, 0, scenario) })
	}
}

// An unrelated patch does not end the wait for an upgraded kubelet, and reverting the version
// replaces that kubelet.
func TestRevertReplacesSilentKubelet(t *testing.T) {
	for _, group := range []string{"cp", "w"} {
		t.Run(group, func(t *testing.T) {
			inVirtualTime(t, 0, func(r *env) {
				m := r.activeProd(3, 1, 0).Members(group)[0]
				configuredAt := func(version string) func() bool {
					return func() bool { return r.snapshot("prod").Machine(m.Name).Status.KubernetesVersion == version }
				}
				r.simulated(m).Inject(talosim.Fault{Kind: talosim.HangKubelet})
				r.setKubernetesVersion("1.35.1")
				r.untilReported("prod", cloudv1.ConditionUpdating, "which still shows v1.35.0")

				r.addInlinePatch("sysctl", sysctlPatch)
				r.until("the machine has the patch", func() bool { return hasSysctl(r.simulated(m)) })
				<-time.After(talosim.Demo.NodeLost)
				if r.snapshot("prod").Rollout.StepOf(m.Name) == nil || !configuredAt("1.35.1")() {
					r.Fatalf("after the patch, the rollout does not wait for the new kubelet: %s", r)
				}

				r.setKubernetesVersion("1.35.0")
				r.until("the kubelet is reverted", configuredAt("1.35.0"))
				r.clear(m)
				r.until("the upgrade is reverted", r.runs("prod", "1.12.6", "1.35.0", 4))
			})
		})
	}
}

func TestRolloutStopsAtMachineThatLosesTheKubernetesAPI(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		workers := r.activeProd(1, 2, 0).Members("w")
		r.checkHaltsAtSilentKubelet(workers, func() {
			r.addInlinePatch("kubelet", kubeletPatch)
			r.untilSent(workers[0])
			r.simulated(workers[0]).Inject(talosim.Fault{Kind: talosim.LoseKubernetesAPI})
		})
	})
}

func TestNodesAreObservedWhileTheEndpointIsDown(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		s := r.activeProd(3, 1, 0)
		r.simulated(cluster.Find(s.Machines, s.AtEndpoint)).PowerOff()
		r.simulated(s.At("w-0")).Inject(talosim.Fault{Kind: talosim.LoseKubernetesAPI})
		r.until("the worker is not ready", func() bool { return !r.snapshot("prod").At("w-0").Status.Ready })
	})
}

func TestCutOffMachineWithoutANodeIsNotReady(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		worker := r.activeProd(1, 1, 0).At("w-0")
		<-time.After(time.Minute)
		r.simulated(worker).Inject(talosim.Fault{Kind: talosim.LoseKubernetesAPI})
		r.simulated(worker).Kubernetes().Delete(kubeapi.Nodes, "", cluster.NodeName(worker))
		<-time.After(time.Minute)
		if r.snapshot("prod").Tenant.Status.Ready {
			r.Error("the tenant is ready")
		}
	})
}

func TestNodeThatDisappearsWhileTheServerIsDownIsNoticed(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		server := newHistoryServer(t)
		r := &env{T: t, store: server.store, sim: server.sim, applier: server.applier, timeout: virtualTimeout}
		worker := r.activeProd(1, 1, 0).At("w-0")
		<-time.After(time.Minute)
		server.stop()
		r.simulated(worker).Inject(talosim.Fault{Kind: talosim.LoseKubernetesAPI})
		r.simulated(worker).Kubernetes().Delete(kubeapi.Nodes, "", cluster.NodeName(worker))
		server.start()
		<-time.After(time.Minute)
		if r.snapshot("prod").Tenant.Status.Ready {
			r.Error("the tenant is ready")
		}
	})
}
