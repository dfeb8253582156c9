package cloud

import (
	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

const maxRepairAfterSeconds = 30 * 24 * 60 * 60

func validateRepair(s *cloudv1.NodeGroupSpec, at *field.Path) (errs field.ErrorList) {
	if s.Repair.Enabled && s.ProviderClass != ClassAtlas {
		errs = append(errs, field.Forbidden(at.Child("enabled"), "only machines of the provider atlas (vm) can be repaired automatically"))
	}
	if s.Repair.AfterSeconds < 0 || s.Repair.AfterSeconds > maxRepairAfterSeconds {
		errs = append(errs, field.Invalid(at.Child("afterSeconds"), s.Repair.AfterSeconds, "must be between 0 and 2592000 (30 days)"))
	}
	return errs
}
