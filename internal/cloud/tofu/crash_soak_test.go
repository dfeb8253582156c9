//go:build integration && soak

package tofu

import "testing"

func TestOpenTofuKillInEveryPhase(t *testing.T) {
	testKilledInPhases(t, newRealFixture, "", PhasePreparing, PhasePlanning, PhaseChecking, PhaseApplying, PhaseSaving)
}

func TestOpenTofuKillAtRandom(t *testing.T) {
	testKilledAtRandom(newRealFixture(t), 12)
}
