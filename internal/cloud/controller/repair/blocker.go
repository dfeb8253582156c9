package repair

import (
	"fmt"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

// minLifetime is how long a replacement must work. If it fails sooner, replacing machines does not help.
const minLifetime = 24 * time.Hour

const (
	nodeMayLive = "the cluster has not reported its Node as unreachable"
	apiNotReady = "the Kubernetes API is not ready, so it cannot confirm that a machine is dead"
)

// blocker is why a machine must not be replaced, with a reason of the Repairing condition.
type blocker struct{ reason, message string }

func blocked(message string) *blocker { return &blocker{cloudv1.ReasonRepairBlocked, message} }

// tenantBlocker returns why no machine of the tenant may be replaced, or nil.
func (v view) tenantBlocker() *blocker {
	expected := cluster.Filter(v.Machines, v.shouldRun)
	failed := cluster.Filter(expected, v.down)
	switch {
	case v.Tenant.Spec.Plugins.CSI.Type == cloud.CSILocalPath:
		return blocked("the tenant uses the local-path plugin, whose volumes would be lost with the machine")
	case v.Paused():
		return blocked(cluster.ErrPaused.Error())
	case v.Restore != nil:
		return blocked("etcd is being restored")
	case widespread(v.hosts.Down, v.hosts.Total):
		message := fmt.Sprintf("%d of %d hosts are unreachable and not cordoned, which suggests a common cause", v.hosts.Down, v.hosts.Total)
		return &blocker{cloudv1.ReasonTooManyFailures, message}
	case v.tooMany(failed, len(expected)):
		message := fmt.Sprintf("%d of %d machines are down, which suggests a common cause", len(failed), len(expected))
		return &blocker{cloudv1.ReasonTooManyFailures, message}
	case v.apiStaysDown():
		return blocked(apiNotReady)
	}
	return nil
}

func (v view) apiStaysDown() bool {
	c := cluster.Condition(v.Tenant.Status.Conditions, cloudv1.ConditionAPINotReady)
	justFailed := c.Status == meta.ConditionTrue && v.now.Sub(c.LastTransitionTime) < v.apiGrace
	return !v.Tenant.Status.APIReady && !justFailed
}

// widespread reports whether there are several failures, and they are more than a fifth of the total.
func widespread(failed, total int) bool { return failed > 1 && 5*failed > total }

// tooMany reports whether the failures are widespread. If they share a host, they must also be the majority.
func (v view) tooMany(failed []*cloud.Machine, total int) bool {
	if !widespread(len(failed), total) {
		return false
	}
	first := v.vms.Of(failed[0])
	elsewhere := func(m *cloud.Machine) bool {
		vm := v.vms.Of(m)
		return first == nil || vm == nil || vm.Host != first.Host
	}
	return slices.ContainsFunc(failed, elsewhere) || 2*len(failed) > total
}

// machineBlocker returns why the disconnected machine m must not be replaced, or nil.
func (v view) machineBlocker(m *cloud.Machine) *blocker {
	vm := v.vms.Of(m)
	switch {
	case vm == nil:
		return blocked("the tenant owns no VM with its address")
	case vm.Maintenance != "":
		return blocked(vm.Maintenance)
	case v.Rollout.StepOf(m.Name) != nil:
		return blocked("its update has not finished, and could stop a replacement too")
	case m.Spec.Restart.InProgress():
		return blocked("it is restarting")
	case !m.Status.NodeUnreachable:
		return blocked(nodeMayLive)
	}
	failed := cluster.Find(v.Members(cluster.GroupOf(m)), v.isFailedReplacement)
	if failed != nil {
		return &blocker{cloudv1.ReasonReplacementFailed, "the replacement " + cluster.Describe(failed) + " went down within a day"}
	}
	return nil
}

// isFailedReplacement reports whether m is a recent replacement that has died on a working host.
func (v view) isFailedReplacement(m *cloud.Machine) bool {
	vm := v.vms.Of(m)
	hostDown := vm != nil && vm.HostDown
	return v.shouldRun(m) && dead(m) && !hostDown && v.isRecentReplacement(m)
}

// isRecentReplacement reports whether m is the first machine that its group got after a repair, and was last
// seen within minLifetime of that repair.
func (v view) isRecentReplacement(m *cloud.Machine) bool {
	g := v.Group(cluster.GroupOf(m))
	if g == nil {
		return false
	}
	lastSeen := v.now
	if cluster.Disconnected(m) {
		lastSeen = *m.Status.DisconnectedAt
	}
	return slices.ContainsFunc(g.Status.Repairs, func(r cloudv1.Repair) bool {
		if m.CreatedAt.Before(r.At) || lastSeen.Sub(r.At) >= minLifetime {
			return false
		}
		createdBetween := func(other *cloud.Machine) bool {
			return !other.CreatedAt.Before(r.At) && other.CreatedAt.Before(m.CreatedAt)
		}
		return !slices.ContainsFunc(v.Members(cluster.GroupOf(m)), createdBetween)
	})
}
