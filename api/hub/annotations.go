package hub

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/api/meta"
)

// ReservedAnnotation reports whether an annotation of a node or stream belongs to the server. Clients
// neither see nor set those.
func ReservedAnnotation(key string) bool {
	return strings.HasPrefix(key, "freehold.dev/") && key != meta.AnnotationProtected && key != meta.AnnotationSet
}

// PatchAnnotations returns a copy of current with the changes of a client, in which nil removes a key.
// The errors say why the server would refuse them.
func PatchAnnotations(current map[string]string, changes map[string]*string, path *field.Path) (map[string]string, field.ErrorList) {
	patched := map[string]string{}
	maps.Copy(patched, current)
	var errs field.ErrorList
	for _, key := range slices.Sorted(maps.Keys(changes)) {
		switch value := changes[key]; {
		case ReservedAnnotation(key):
			errs = append(errs, field.Forbidden(path.Key(fmt.Sprintf("%.128s", key)), "is reserved for the server"))
		case value == nil:
			delete(patched, key)
		default:
			patched[key] = *value
		}
	}
	return patched, append(errs, meta.ValidateAnnotations(patched, path)...)
}

// Changes returns the patch from the old labels or annotations to the desired ones, in which nil removes a key.
func Changes(old, desired map[string]string) map[string]*string {
	changes := map[string]*string{}
	for key := range old {
		if _, kept := desired[key]; !kept {
			changes[key] = nil
		}
	}
	for key, value := range desired {
		if was, ok := old[key]; !ok || was != value {
			changes[key] = &value
		}
	}
	return changes
}
