//go:build integration && soak

package test

import "testing"

// These are the full-size forms of integration tests. Each saturates the CPU, so none is parallel.

func TestClientsFaultsAndKillsEndAsDeclaredLong(t *testing.T) {
	testChaos(t, 8, 30, 30)
}

func TestPlaneKilledAtRandomContinuesToWhatWasDeclaredLong(t *testing.T) {
	testRandomKills(t, 20)
}

func TestMessagesSurviveTheAgentsDeathLong(t *testing.T) {
	testAgentKills(t, 10)
}

func TestTenantsConvergeAtOnceLong(t *testing.T) {
	testConcurrentTenants(t, 10)
}

func TestAFleetConvergesAndThenIsQuietLong(t *testing.T) {
	testFleetConverges(t, 1000)
}

func TestAFleetOutlivesAKilledServerLong(t *testing.T) {
	testFleetServerKill(t, 1000)
}
