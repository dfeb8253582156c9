//go:build integration && soak

//soak:part tenant-faults

package controller

import (
	"testing"
	"time"
)

// TestScenariosWithOpenTofu repeats the virtual-time scenarios with the real applier.
func TestScenariosWithOpenTofu(t *testing.T) {
	t.Parallel()
	for name, scenario := range map[string]struct {
		run  func(*env)
		with settings
	}{
		"RebootDuringRemoval":           {rebootDuringRemoval, settings{}},
		"DeletedMachineIsReplaced":      {deletedMachineIsReplaced, settings{}},
		"MoveControlPlaneAddress":       {moveControlPlaneAddress, settings{}},
		"UnreachableMachineJoinsLater":  {unreachableMachineJoinsLater, settings{}},
		"TenantWithoutMachines":         {tenantWithoutMachines, settings{}},
		"UpgradeResumesAfterCrash":      {upgradeResumesAfterCrash, settings{}},
		"RejectedConfigStopsRollout":    {rejectedConfigStopsRollout, settings{}},
		"UnreachableMachineIsDeferred":  {unreachableMachineIsDeferred, settings{probe: 6 * time.Second}},
		"StalledRunYields":              {stalledRunYields, settings{parallel: 1, probe: 6 * time.Second}},
		"FinalizerRemovedByHand":        {finalizerRemovedByHand, settings{}},
		"ConfigPatchTargetsRole":        {configPatchTargetsRole, settings{}},
		"InstallDiskIsChosenPerMachine": {installDiskIsChosenPerMachine, settings{}},
		"ReadyWaitsForInputs":           {readyWaitsForInputs, settings{}},
	} {
		t.Run(name, func(t *testing.T) { scenario.run(newTofuEnv(t, scenario.with).env) })
	}
}
