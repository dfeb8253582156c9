package controller

import (
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/talosim"
)

// untilReported waits until a condition of the tenant is True and contains text.
func (r *env) untilReported(tenant, kind, text string) {
	r.Helper()
	r.until(kind+" reports: "+text, func() bool {
		conditions := r.snapshot(tenant).Tenant.Status.Conditions
		return isTrue(conditions, kind) && strings.Contains(cluster.Condition(conditions, kind).Message, text)
	})
}

func TestPowerLossDuringInstallation(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines := r.addHardware(2, "")
		r.createListedTenant("a", machines[:1], machines[1:])
		interrupted := map[*talosim.Machine]bool{}
		r.until("both machines lose power while installing", func() bool {
			for _, m := range machines {
				if !interrupted[m] && m.State().Stage == "installing" {
					interrupted[m] = true
					m.PowerCycle()
				}
			}
			return len(interrupted) == len(machines)
		})
		r.until("the tenant is ready", r.settled("a", 2))
		for _, m := range machines {
			if n := m.State().Applies; n != 2 {
				r.Errorf("%s was configured %d times, want 2", m.Address(), n)
			}
		}
	})
}

func TestBlankControlPlaneReplacesItsEtcdMember(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines := r.addHardware(3, "")
		r.createListedTenant("a", machines, nil)
		r.until("the tenant is ready", r.settled("a", 3))
		before := machines[0].State().EtcdMember

		machines[0].BlankDisk()
		r.until("the machine has a new member", func() bool {
			id := machines[0].State().EtcdMember
			return id != "" && id != before && r.snapshot("a").At("cp-0").Status.EtcdMemberID == id && r.settled("a", 3)()
		})
		if total, healthy := disruption.QueryEtcd(r.Context(), r.access, r.snapshot("a").Machines).Voters(); total != 3 || healthy != 3 {
			r.Errorf("%d of %d etcd members are healthy, want 3 of 3", healthy, total)
		}
	})
}

func TestLostEtcdIsNotBootstrappedAgain(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines := r.addHardware(1, "")
		r.createListedTenant("a", machines, nil)
		r.until("the tenant is ready", r.settled("a", 1))

		machines[0].BlankDisk()
		r.until("the machine is reconfigured", func() bool { return machines[0].Config() != nil })
		r.crash()
		r.untilReported("a", cloudv1.ConditionEtcdUnhealthy, "restore a snapshot")
		if machines[0].State().EtcdMember != "" {
			r.Error("an empty etcd cluster replaced the lost one")
		}
	})
}

func TestForgottenBootstrapIsRepeated(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines := r.addHardware(1, "")
		if err := machines[0].Inject(talosim.Fault{Kind: talosim.UnknownImage}); err != nil {
			r.Fatal(err)
		}
		r.createListedTenant("a", machines, nil)
		r.untilReported("a", cloudv1.ConditionJoining, "etcd has not started")
		if r.snapshot("a").Bootstrap.Done {
			r.Error("the tenant counts as bootstrapped without a member")
		}

		boots := machines[0].State().Boots
		machines[0].PowerCycle()
		r.until("the machine reboots", func() bool { return machines[0].State().Boots > boots })
		if err := machines[0].Clear(""); err != nil {
			r.Fatal(err)
		}
		r.until("the tenant is ready", r.settled("a", 1))
	})
}
