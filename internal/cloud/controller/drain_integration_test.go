//go:build integration

package controller

import (
	"strings"
	"testing"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim/kubeapi"
)

// guarded is a machine with a pod that a PodDisruptionBudget keeps from being evicted.
type guarded struct {
	*env
	machine *cloud.Machine
	kube    *kubeapi.Store
	boots   int
}

// withGuardedPod puts the pod on a slot of the tenant prod, and runs the restart controller too.
func withGuardedPod(t *testing.T, controlPlanes, workers int, slot string, scenario func(*guarded)) {
	inVirtualTime(t, 0, func(r *env) {
		restarts := &fixture{t: r.T, store: r.store, dialer: r.access.Dialer}
		restarts.run(reconcile.New(r.store, nil, nil), r.applier, "restart")
		m := r.activeProd(controlPlanes, workers, 0).At(slot)
		g := &guarded{r, m, r.simulated(m).Kubernetes(), r.simulated(m).State().Boots}
		g.addPod("db", func(kubeapi.Object) {})
		g.addBudget("guard")
		scenario(g)
	})
}

func (g *guarded) addPod(name string, edit func(kubeapi.Object)) {
	pod := kubeapi.NewObject(kubeapi.Pods, "default", name)
	pod.SetLabels(map[string]string{"app": name})
	kubeapi.Set(pod, cluster.NodeName(g.machine), "spec", "nodeName")
	edit(pod)
	g.kube.Put(kubeapi.Pods, pod)
}

func (g *guarded) addBudget(name string) {
	budget := kubeapi.NewObject(kubeapi.PodDisruptionBudgets, "default", name)
	kubeapi.Set(budget, int64(1), "spec", "minAvailable")
	kubeapi.Set(budget, "db", "spec", "selector", "matchLabels", "app")
	g.kube.Put(kubeapi.PodDisruptionBudgets, budget)
}

func (g *guarded) deleteBudget(name string) {
	g.kube.Delete(kubeapi.PodDisruptionBudgets, "default", name)
}

func (g *guarded) hasPod(name string) bool {
	_, ok := g.kube.Get(kubeapi.Pods, "default", name)
	return ok
}

func (g *guarded) cordoned() bool {
	node, ok := g.kube.Get(kubeapi.Nodes, "", cluster.NodeName(g.machine))
	return ok && kubeapi.Bool(node, "spec", "unschedulable")
}

func (g *guarded) disrupted() bool { return g.simulated(g.machine).State().Boots > g.boots }

func (g *guarded) stored() *cloud.Machine { return g.snapshot("prod").Machine(g.machine.Name) }

func (g *guarded) restart() {
	g.editStored(g.machine, func(m *cloud.Machine) { m.Spec.Restart = cloud.NewRestart(m, "once", time.Now()) })
}

func (g *guarded) untilWaitingFor(text string) {
	g.Helper()
	g.until("the drain waits for "+text, func() bool {
		d := g.stored().Status.Drain
		return d.In(cloudv1.DrainEvicting) && strings.Contains(d.Message, text)
	})
	if !g.cordoned() || g.disrupted() {
		g.Fatalf("while draining: cordoned = %t, disrupted = %t", g.cordoned(), g.disrupted())
	}
}

func (g *guarded) untilReleased() {
	g.Helper()
	g.until("the Node is uncordoned", func() bool { return g.stored().Status.Drain == nil && !g.cordoned() })
}

func (g *guarded) patchWithReboot() {
	g.editGroupOf(g.machine, func(s *cloudv1.NodeGroupSpec) {
		s.ConfigPatches = []cloudv1.InlinePatch{{Name: "env", Patch: "machine: {env: {A: b}}"}}
	})
}

func (g *guarded) upgrade() {
	g.editGroupOf(g.machine, func(s *cloudv1.NodeGroupSpec) { s.TalosVersion = "1.12.7" })
}

func TestDrainPrecedesReboot(t *testing.T) {
	for name, start := range map[string]func(*guarded){"restart": (*guarded).restart, "patch": (*guarded).patchWithReboot, "upgrade": (*guarded).upgrade} {
		t.Run(name, func(t *testing.T) {
			withGuardedPod(t, 1, 1, "w-0", func(g *guarded) {
				start(g)
				g.untilWaitingFor("default/db (The disruption budget guard needs 1")
				g.crash()
				g.deleteBudget("guard")
				g.until("the machine reboots", g.disrupted)
				if g.hasPod("db") || !g.cordoned() {
					g.Errorf("at the reboot: pod exists = %t, cordoned = %t", g.hasPod("db"), g.cordoned())
				}
				g.untilReleased()
				g.until("prod is ready", g.settled("prod", 2))
			})
		})
	}
}

func TestDrainPrecedesRemoval(t *testing.T) {
	withGuardedPod(t, 1, 1, "w-0", func(g *guarded) {
		g.addBudget("overlap")
		g.addPod("slow", func(p kubeapi.Object) { p.SetFinalizers([]string{"example.com/hold"}) })
		g.addPod("done", func(p kubeapi.Object) { kubeapi.Set(p, "Succeeded", "status", "phase") })
		g.addPod("agent", func(p kubeapi.Object) {
			p.SetOwnerReferences([]metav1.OwnerReference{{Kind: "DaemonSet", Controller: new(true)}})
		})
		g.scale("prod", "w", 0)
		g.untilWaitingFor("more than one PodDisruptionBudget")
		g.until("the tenant names the pod", g.notApplied("prod", "Draining", "default/db"))
		g.deleteBudget("overlap")
		g.deleteBudget("guard")
		g.untilWaitingFor("pods default/slow (terminating)")
		if !g.hasPod("done") || !g.hasPod("agent") {
			g.Error("a finished or DaemonSet pod was evicted")
		}
		g.kube.Delete(kubeapi.Pods, "default", "slow")
		g.until("the machine is removed", g.settled("prod", 1))
	})
}

func TestSingleMachineIsNotDrained(t *testing.T) {
	withGuardedPod(t, 1, 0, "cp-0", func(g *guarded) {
		g.restart()
		g.until("the machine reboots", g.disrupted)
	})
}

func (r *env) deleteKeepingCluster(tenant string) {
	r.Helper()
	r.update(func(tx store.Tx) error {
		t, err := cloud.Tenants.Get(tx, tenant)
		if err != nil {
			return err
		}
		t.Annotations = map[string]string{cloudv1.AnnotationKeepCluster: "true"}
		return cloud.Tenants.Update(tx, t)
	})
	r.delete(cloud.Tenants.Kind.Name, tenant)
	r.until("the tenant is gone", func() bool { return r.snapshot(tenant) == nil })
}
