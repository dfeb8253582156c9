//go:build integration && soak

//soak:part tenants

package tofu

import "testing"

func TestOpenTofuKillInEveryPhase(t *testing.T) {
	testKilledInPhases(t, newRealFixture, "", PhasePreparing, PhasePlanning, PhaseChecking, PhaseApplying, PhaseSaving)
}

func TestOpenTofuKillAtRandom(t *testing.T) {
	testKilledAtRandom(newRealFixture(t), 12)
}
