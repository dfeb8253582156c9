package cloud

import (
	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

func validateLimits(l cloudv1.Limits, at *field.Path) (errs field.ErrorList) {
	check := func(name string, limit int64) {
		if limit < 0 {
			errs = append(errs, field.Invalid(at.Child(name), limit, "must not be negative"))
		}
	}
	check("storageMiB", l.MaxStorageMiB())
	check("volumes", l.MaxVolumes())
	check("loadBalancers", l.MaxLoadBalancers())
	return errs
}
