//go:build integration

package controller

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

// withSickMember runs a scenario on a control plane of n machines. The healthy and the sick machine
// are alone in the node groups "healthy" and "sick". No action may cost etcd its quorum.
func withSickMember(t *testing.T, n int, scenario func(r *env, healthy, sick *cloud.Machine)) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(n)
		r.createTenantAt("prod", "1.12.5", "1.35.0", n-2, 0)
		// Removing the machine that hosts the endpoint would first start a rollout.
		r.until("the group cp hosts the endpoint", func() bool { return r.snapshot("prod").Endpoint.URL != "" })
		r.update(func(tx store.Tx) error {
			if err := createGroup(tx, "prod", "healthy", cloudv1.RoleControlPlane, 1, nil); err != nil {
				return err
			}
			return createGroup(tx, "prod", "sick", cloudv1.RoleControlPlane, 1, nil)
		})
		r.until("prod is active", r.settled("prod", n))
		healthy, sick := r.snapshot("prod").At("healthy-0"), r.snapshot("prod").At("sick-0")
		if got, want := sick.Status.EtcdMemberID, r.simulated(sick).State().EtcdMember; got != want {
			r.Fatalf("etcdMemberId = %q, want %q", got, want)
		}
		if err := r.simulated(sick).Inject(talosim.Fault{Kind: talosim.CorruptEtcd}); err != nil {
			r.Fatal(err)
		}
		r.until("EtcdUnhealthy names the machine", func() bool {
			return strings.Contains(cluster.Condition(r.snapshot("prod").Tenant.Status.Conditions, cloudv1.ConditionEtcdUnhealthy).Message, cluster.Slot(sick))
		})
		scenario(r, healthy, sick)
		for _, m := range r.sim.Machines() {
			if s := m.State(); s.QuorumLosses > 0 {
				r.Errorf("etcd lost its quorum: %+v", s)
			}
		}
	})
}

func (r *env) editGroupOf(m *cloud.Machine, edit func(*cloudv1.NodeGroupSpec)) {
	r.Helper()
	r.update(func(tx store.Tx) error {
		g, err := cloud.NodeGroups.Get(tx, cloud.SubName("prod", cluster.GroupOf(m)))
		if err != nil {
			return err
		}
		edit(&g.Spec)
		return cloud.NodeGroups.Update(tx, g)
	})
}

func (r *env) editStored(m *cloud.Machine, edit func(*cloud.Machine)) {
	r.Helper()
	r.update(func(tx store.Tx) error {
		stored, err := cloud.Machines.Get(tx, m.Name)
		if err != nil {
			return err
		}
		edit(stored)
		return cloud.Machines.Update(tx, stored)
	})
}

func TestDeadMemberIsRemovedByID(t *testing.T) {
	withSickMember(t, 3, func(r *env, healthy, dead *cloud.Machine) {
		r.inject(dead, talosim.Fault{Kind: talosim.NetworkRefuse})
		members := func() []machineapi.EtcdMember {
			return disruption.QueryEtcd(r.Context(), r.access, []*cloud.Machine{healthy}).Members
		}
		// It was last seen with the hostname and the address that another member has now.
		r.editStored(dead, func(m *cloud.Machine) { m.Status.Network = healthy.Status.Network })
		r.editGroupOf(dead, func(s *cloudv1.NodeGroupSpec) { s.Count = 0 })
		r.until("a member is removed", func() bool { return len(members()) == 2 })
		if slices.ContainsFunc(members(), func(e machineapi.EtcdMember) bool { return fmt.Sprintf("%016x", e.ID) == dead.Status.EtcdMemberID }) {
			r.Fatal("the wrong member was removed")
		}
		r.clear(dead)
		r.until("the machine is released", func() bool { return len(r.unassigned()) == 1 })
		if id := r.unassigned()[0].Status.EtcdMemberID; id != "" {
			r.Errorf("etcdMemberId = %q after the release", id)
		}
	})
}
