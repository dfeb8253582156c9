//go:build integration && soak

package atlas

import "testing"

func TestReplicasUnderAllFaults(t *testing.T) {
	testReplicas(t, killLeader, suspendLeader, isolateLeader, restartDatabase, restartReplicas)
}
