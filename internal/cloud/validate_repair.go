package cloud

import (
	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

const (
	// minRepairAfterSeconds keeps even a quick reboot of a host from erasing its machines.
	minRepairAfterSeconds = 120
	maxRepairAfterSeconds = 30 * 24 * 60 * 60
)

func validateRepair(s *cloudv1.NodeGroupSpec, at *field.Path) (errs field.ErrorList) {
	if s.Repair.Enabled && s.ProviderClass != ClassAtlas {
		errs = append(errs, field.Forbidden(at.Child("enabled"), "only machines of the provider atlas (vm) can be repaired automatically"))
	}
	after := s.Repair.AfterSeconds
	if after != 0 && (after < minRepairAfterSeconds || after > maxRepairAfterSeconds) {
		errs = append(errs, field.Invalid(at.Child("afterSeconds"), after, "must be between 120 and 2592000 (30 days), or 0 for the default"))
	}
	return errs
}
