//go:build integration && soak

//soak:part chaos

package test

import "testing"

// These are the full-size forms of shorter tests. Each saturates the CPU, so none is parallel.

func TestChaosLong(t *testing.T) {
	testChaos(t, 8, 30, 30)
}

func TestRandomServerKillsLong(t *testing.T) {
	testRandomKills(t, 20)
}

func TestMessagesSurviveAgentKillsLong(t *testing.T) {
	testAgentKills(t, 10)
}

func TestConcurrentTenantsLong(t *testing.T) {
	testConcurrentTenants(t, 10)
}

func TestFleetConvergesLong(t *testing.T) {
	testFleetConverges(t, 1000)
}

func TestFleetSurvivesServerKillLong(t *testing.T) {
	testFleetServerKill(t, 1000)
}
