package images

import (
	"fmt"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
)

const (
	minInterval          = time.Minute
	defaultKeep, maxKeep = 7, 1000
)

// ValidateSchedule checks the snapshot schedule of a VM, which may be nil.
func ValidateSchedule(s *atlasv1.SnapshotSchedule, path *field.Path) (errs field.ErrorList) {
	if s == nil {
		return nil
	}
	if d, err := time.ParseDuration(s.Interval); err != nil || d < minInterval {
		errs = append(errs, field.Invalid(path.Child("interval"), resource.Truncate(s.Interval), "must be a duration of at least 1m, such as 24h"))
	}
	if s.Keep < 0 || s.Keep > maxKeep {
		errs = append(errs, field.Invalid(path.Child("keep"), s.Keep, fmt.Sprintf("must be between 1 and %d", maxKeep)))
	}
	return errs
}
