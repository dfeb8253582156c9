//go:build integration && soak

//soak:part tenant-scenarios

package controller

import (
	"context"
	"log/slog"
	"net"
	"syscall"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/drain"
	"freehold.dev/freehold/internal/talosim/kubeapi"
)

func TestCanceledDrainUncordons(t *testing.T) {
	withGuardedPod(t, 1, 1, "w-0", func(g *guarded) {
		g.patch("prod", "7")
		g.until("a change without a reboot is applied", func() bool { return g.has(g.machine, "7") && g.settled("prod", 2)() })

		g.scale("prod", "w", 0)
		g.untilWaitingFor("guard")
		g.scale("prod", "w", 1)
		g.untilReleased()

		g.upgrade()
		g.untilWaitingFor("guard")
		g.untilReported("prod", cloudv1.ConditionUpdating, "default/db")
		g.setPaused(true)
		g.untilReleased()
		g.setPaused(false)
		g.untilWaitingFor("guard")
		g.editGroupOf(g.machine, func(s *cloudv1.NodeGroupSpec) { s.TalosVersion = "" })
		g.untilReleased()
		g.until("prod is ready", g.settled("prod", 2))
		if g.disrupted() || !g.hasPod("db") {
			g.Error("the machine or its pod was disrupted")
		}
	})
}

func TestDrainKeepsForeignCordon(t *testing.T) {
	withGuardedPod(t, 1, 1, "w-0", func(g *guarded) {
		node, _ := g.kube.Get(kubeapi.Nodes, "", cluster.NodeName(g.machine))
		kubeapi.Set(node, true, "spec", "unschedulable")
		g.kube.Put(kubeapi.Nodes, node)
		g.deleteBudget("guard")
		g.restart()
		g.until("the restart is over", func() bool { return !g.stored().Spec.Restart.Pending() && g.stored().Status.Drain == nil })
		if !g.cordoned() || g.hasPod("db") {
			g.Errorf("cordoned = %t, pod exists = %t", g.cordoned(), g.hasPod("db"))
		}
	})
}

func TestDrainIsUndoneInKeptCluster(t *testing.T) {
	withGuardedPod(t, 1, 1, "w-0", func(g *guarded) {
		g.restart()
		g.untilWaitingFor("guard")
		g.deleteKeepingCluster("prod")
		if g.cordoned() || g.disrupted() {
			g.Errorf("cordoned = %t, disrupted = %t", g.cordoned(), g.disrupted())
		}
	})
}

func TestDrainWaitsForSecrets(t *testing.T) {
	withGuardedPod(t, 1, 1, "w-0", func(g *guarded) {
		g.scale("prod", "w", 0)
		g.untilWaitingFor("guard")
		g.whileStopped(func() {
			drainer := &drain.Reconciler{Store: g.store, Logger: slog.New(slog.DiscardHandler), Timing: cluster.Timing{}.WithDefaults()}
			loading := access.NewCache(slowSecrets{g.applier}, g.access.Dialer) // times out in each pass
			refused := access.NewCache(g.applier, func(context.Context, string, string) (net.Conn, error) {
				return nil, syscall.ECONNREFUSED
			})
			// The time between the two failed connections must not count as an outage either.
			for _, clients := range []*access.Cache{refused, loading, loading, loading, refused} {
				drainer.Access = clients
				if _, err := drainer.Reconcile(g.Context(), g.machine.Name); err != nil {
					g.Fatal(err)
				}
			}
			if d := g.stored().Status.Drain; !d.In(cloudv1.DrainEvicting) {
				g.Fatalf("the drain ended without contacting Kubernetes: %s", d.Message)
			}
		})
		g.deleteBudget("guard")
		g.until("the machine is removed", g.settled("prod", 1))
	})
}
