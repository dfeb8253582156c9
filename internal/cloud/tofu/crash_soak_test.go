//go:build integration && soak

package tofu

import "testing"

func TestOpenTofuKilledInEveryPhaseLosesNothing(t *testing.T) {
	testKilledInPhases(t, newWorkbench, "", PhasePreparing, PhasePlanning, PhaseChecking, PhaseApplying, PhaseSaving)
}

func TestOpenTofuKilledAtRandomLosesNothing(t *testing.T) {
	testKilledAtRandom(newWorkbench(t), 12)
}
