package repair

import (
	"fmt"
	"maps"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

// minRedundantMembers is the size of the smallest etcd cluster that can lose a member.
const minRedundantMembers = 3

// quorumCondition reports a host whose loss would cost a redundant control plane its quorum. It looks only
// at placement, and assumes that all members are healthy.
func (v view) quorumCondition() meta.Condition {
	members := cluster.Filter(v.ControlPlane(), v.Retained)
	byHost := map[string][]string{}
	for _, m := range members {
		if vm := v.vms.Of(m); vm != nil && vm.Host != "" {
			byHost[vm.Host] = append(byHost[vm.Host], vm.Name)
		}
	}
	quorum := len(members)/2 + 1
	var message string
	for _, host := range slices.Sorted(maps.Keys(byHost)) {
		names := byHost[host]
		survivors := len(members) - len(names)
		if len(members) >= minRedundantMembers && survivors < quorum {
			message = fmt.Sprintf("host %s runs %d of the %d control-plane machines, so its loss would stop the Kubernetes API; "+
				`add a host if none is free, and run "freehold migrate vm %s"`, host, len(names), len(members), names[len(names)-1])
			break
		}
	}
	return cluster.Abnormal(cloudv1.ConditionQuorumAtRisk, "SharedHost", message, "AsExpected")
}
