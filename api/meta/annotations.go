package meta

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/api/validate/content"
	"k8s.io/apimachinery/pkg/util/validation/field"
)

const maxAnnotationBytes = 256 << 10

// ValidateAnnotations checks the keys and the total size of annotations, and the value of
// [AnnotationProtected]. The errors repeat at most 128 characters of a key or value.
func ValidateAnnotations(annotations map[string]string, path *field.Path) (errs field.ErrorList) {
	size := 0
	for _, key := range slices.Sorted(maps.Keys(annotations)) {
		size += len(key) + len(annotations[key])
		for _, message := range content.IsLabelKey(strings.ToLower(key)) {
			errs = append(errs, field.Invalid(path, fmt.Sprintf("%.128s", key), message))
		}
	}
	if value, present := annotations[AnnotationProtected]; present && value != "true" && value != "false" {
		errs = append(errs, field.NotSupported(path.Key(AnnotationProtected), fmt.Sprintf("%.128s", value), []string{"true", "false"}))
	}
	if size > maxAnnotationBytes {
		errs = append(errs, field.TooLong(path, "", maxAnnotationBytes))
	}
	return errs
}
