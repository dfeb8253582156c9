package cloud

import (
	"testing"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

func TestRepairDelayIsBounded(t *testing.T) {
	for seconds, valid := range map[int]bool{-1: false, 0: true, 119: false, 120: true, 2592000: true, 2592001: false} {
		errs := validateRepair(&cloudv1.NodeGroupSpec{Repair: cloudv1.RepairPolicy{AfterSeconds: seconds}}, field.NewPath("repair"))
		if (len(errs) == 0) != valid {
			t.Errorf("afterSeconds %d: got %v", seconds, errs)
		}
	}
}
