package backends

import (
	"cmp"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/reconcile"
)

// gracePeriod is how long an API server must fail before it is excluded. It leaves the load balancer time to
// reset the connections to a dead VM, which it does only for those that it selects.
const gracePeriod = 10 * time.Second

// failures holds, by machine name, since when each API server has been failing.
type failures map[string]time.Time

type decision struct {
	// excluded has the sorted names of the VMs that should get no connections.
	excluded []string
	failures failures
	// after is the time until the next grace period ends, or zero.
	after time.Duration
}

// decide excludes failing API servers only while most of the control plane serves behind the load balancer.
// Every quorum then has a member that is not excluded, even if the server is down by the time that it forms.
func decide(s *cluster.Snapshot, vms cluster.VMs, previous failures, now time.Time) decision {
	d := decision{failures: failures{}}
	members := s.ControlPlane()
	serving := 0
	for _, m := range members {
		vm := vms.Of(m)
		probed := m.Status.Connected && m.Status.Role == cloudv1.RoleControlPlane
		switch {
		case vm == nil || !probed: // The load balancer's own check knows better.
		case m.Status.APIServerError != "":
			d.failures[m.Name] = cmp.Or(previous[m.Name], now)
			remaining := gracePeriod - now.Sub(d.failures[m.Name])
			if remaining > 0 {
				d.after = reconcile.Sooner(d.after, remaining)
			} else {
				d.excluded = append(d.excluded, vm.Name)
			}
		case m.Status.Ready && s.Retained(m) && vm.Maintenance == "":
			serving++
		}
	}
	// A restore starts etcd with a single member, which may be any of them.
	if 2*serving <= len(members) || s.Restore != nil {
		return decision{failures: d.failures}
	}
	slices.Sort(d.excluded)
	return d
}
