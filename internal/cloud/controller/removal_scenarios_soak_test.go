//go:build integration && soak

//soak:part tenant-scenarios

package controller

import (
	"context"
	"log/slog"
	"net/netip"
	"slices"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/allocate"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/controller/removal"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

func TestBlockedRemovalGivesWay(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		s := r.activeProd(3, 0, 0)
		healthy, dead := s.At("cp-1"), s.At("cp-2")
		r.unplug(dead)
		r.forceDelete(healthy)
		r.until("force waits for quorum", r.notApplied("prod", "RemovalBlocked", "quorum"))
		r.forceDelete(dead)
		r.until("both are removed", func() bool { return r.unbound(dead)() && r.unbound(healthy)() })
		r.scale("prod", "cp", 1)
		r.until("prod is active", r.settled("prod", 1))
	})
}

func TestScaleDownRemovesSickMachine(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		sick := r.activeProd(3, 0, 0).At("cp-1")
		if err := r.simulated(sick).Inject(talosim.Fault{Kind: talosim.CorruptEtcd}); err != nil {
			r.Fatal(err)
		}
		r.until("it is not ready", func() bool { return !r.snapshot("prod").Machine(sick.Name).Status.Ready })
		r.scale("prod", "cp", 2)
		r.until("prod has two machines", r.settled("prod", 2))
		if !r.unbound(sick)() || r.simulated(sick).Config() != nil {
			r.Error("the sick machine was not the one removed")
		}
	})
}

func TestBootstrapMachineIsDeletedDuringRollout(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(4)
		r.createTenant("prod", 3, 0)
		r.until("a machine is chosen to bootstrap", func() bool { return r.snapshot("prod").Bootstrap.Slot != "" })
		s := r.snapshot("prod")
		first := s.At(s.Bootstrap.Slot)
		if err := r.simulated(first).Inject(talosim.Fault{Kind: talosim.UnknownImage}); err != nil {
			r.Fatal(err)
		}
		r.untilReported("prod", cloudv1.ConditionJoining, "etcd has not started")

		r.patch("prod", "1")
		r.delete(cloud.Machines.Kind.Name, first.Name)
		r.until("the machine is released", r.unbound(first))
		r.until("another machine bootstraps etcd", r.settled("prod", 3))
	})
}

func TestRemovalIsNotCanceledAfterLeavingEtcd(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		leaving := r.simulated(r.activeProd(2, 0, 0).At("cp-1"))
		hasLeft := func() bool { return leaving.State().EtcdMember == "" }
		prepare := func(db store.Store, clients *access.Cache) {
			remover := removal.Remover{
				Store: db, Access: clients, Modules: provider.Default(),
				Logger: slog.New(slog.DiscardHandler), Timing: cluster.Timing{}.WithDefaults(),
			}
			blockers, err := remover.Prepare(r.Context(), r.snapshot("prod"))
			if err != nil || len(blockers) != 1 || !hasLeft() {
				r.Fatalf("got blockers %v, error %v, left etcd = %t; want a removal that stops after leaving", blockers, err, hasLeft())
			}
		}
		r.whileStopped(func() {
			r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Drain.Disabled = true })
			r.scale("prod", "cp", 1)
			policies := allocate.PoliciesOf(r.snapshot("prod"))
			r.update(func(tx store.Tx) error {
				_, err := allocate.Run(tx, "prod", provider.Default(), policies)
				return err
			})
			prepare(crashingStore{r.store, hasLeft}, r.access)
			// The next server's query of etcd times out while it loads the secrets.
			prepare(r.store, access.NewCache(slowSecrets{r.applier}, r.access.Dialer))
			r.scale("prod", "cp", 2)
		})
		r.until("the machine is back in etcd", func() bool { return !hasLeft() && r.settled("prod", 2)() })
	})
}

func TestRebootDuringRemoval(t *testing.T) {
	inVirtualTime(t, 0, rebootDuringRemoval)
}

func rebootDuringRemoval(r *env) {
	r.register(3)
	r.createTenant("prod", 3, 0)
	r.until("prod is active", r.settled("prod", 3))
	leaving := map[*talosim.Machine]string{} // etcd member IDs, until each has left once
	for _, m := range r.snapshot("prod").Machines[1:] {
		a, err := cloudv1.ParseMachineAddress(m.Spec.ManagementAddress)
		if err != nil {
			r.Fatal(err)
		}
		sm := r.sim.Machine(netip.MustParseAddr(a.Host))
		leaving[sm] = sm.State().EtcdMember
	}
	r.scale("prod", "cp", 1)
	watching, stop := context.WithCancel(r.Context())
	defer stop()
	go func() {
		for len(leaving) > 0 && watching.Err() == nil {
			for m, member := range leaving {
				if m.State().EtcdMember != member {
					m.PowerCycle()
					delete(leaving, m)
				}
			}
			select {
			case <-watching.Done():
			case <-time.After(r.sampleInterval):
			}
		}
	}()
	r.untilOneControlPlaneIsLeft()
	members := disruption.QueryEtcd(r.Context(), r.access, r.snapshot("prod").Machines).Members
	if len(members) != 1 {
		r.Errorf("etcd members = %v, want one", members)
	}
	if s := r.snapshot("prod").Tenant.Status; !s.Ready || !s.APIReady {
		r.Errorf("prod is %+v", s)
	}
}

func TestControlPlaneShrinksOneMemberAtATime(t *testing.T) {
	r := newTofuEnv(t, settings{})
	r.register(3)
	// The first connected machine hosts the endpoint, and so survives the scale-down. Make that cp-0.
	r.until("all machines are connected", func() bool {
		return !slices.ContainsFunc(r.unassigned(), func(m *cloud.Machine) bool { return !m.Status.Connected })
	})
	r.createTenant("prod", 3, 0)
	r.until("prod is active", r.settled("prod", 3))
	formed := r.snapshot("prod")
	bootstrap := formed.At(formed.Bootstrap.Slot).Spec.ManagementAddress
	before, err := listApplies(t, r.server.applier.Store, 100)
	if err != nil {
		t.Fatal(err)
	}

	r.scale("prod", "cp", 1)
	r.untilOneControlPlaneIsLeft()
	w := r.snapshot("prod")
	if cluster.Slot(w.Machines[0]) != "cp-0" || w.Machines[0].Spec.ManagementAddress != bootstrap {
		t.Errorf("remaining machine = %s at %s, want cp-0 at %s", cluster.Slot(w.Machines[0]), w.Machines[0].Spec.ManagementAddress, bootstrap)
	}
	members := disruption.QueryEtcd(t.Context(), r.access, w.Machines).Members
	if len(members) != 1 {
		t.Errorf("etcd members = %v, want one", members)
	}
	applies, err := listApplies(t, r.server.applier.Store, 100)
	if err != nil {
		t.Fatal(err)
	}
	destroyed := 0
	for _, a := range applies[:len(applies)-len(before)] {
		// A brief disconnect of a remaining machine causes an extra, empty apply.
		if again := a.Trigger == "machine availability changed"; a.Plan.Destroy > 1 || a.Plan.Destroy == 0 && !again || a.Plan.Add != 0 || a.Plan.Change != 0 {
			t.Errorf("unexpected apply during scale-down: %+v", a)
		}
		destroyed += a.Plan.Destroy
	}
	if destroyed != 2 {
		t.Errorf("the scale-down destroyed %d machines", destroyed)
	}
}
