//go:build integration && soak

//soak:part replicas

package atlas

import "testing"

func TestReplicasUnderAllFaults(t *testing.T) {
	testReplicas(t, killLeader, suspendLeader, isolateLeader, restartDatabase, restartReplicas)
}
