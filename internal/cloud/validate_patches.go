package cloud

import (
	"fmt"
	"slices"
	"sort"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/resource"
)

// Limits on inline patches.
const (
	maxPatches    = 64
	maxPatchBytes = 256 << 10
)

// validatePatches checks the name and syntax of each patch.
func validatePatches(patches []cloudv1.InlinePatch, rules Rules, at *field.Path) field.ErrorList {
	var errs field.ErrorList
	if len(patches) > maxPatches {
		return append(errs, field.TooMany(at, len(patches), maxPatches))
	}
	seen := map[string]bool{}
	for i, p := range patches {
		name := at.Index(i).Child("name")
		switch {
		case p.Name == "":
			errs = append(errs, field.Required(name, ""))
		case seen[p.Name]:
			errs = append(errs, field.Duplicate(name, resource.Truncate(p.Name)))
		default:
			for _, msg := range validation.IsDNS1123Label(p.Name) {
				errs = append(errs, field.Invalid(name, resource.Truncate(p.Name), msg))
			}
		}
		seen[p.Name] = true
		errs = append(errs, validatePatch(p.Patch, rules, at.Index(i).Child("patch"))...)
	}
	return errs
}

// validatePatch checks the size and syntax of a patch. Its errors omit the patch, which may
// contain secrets.
func validatePatch(patch string, rules Rules, at *field.Path) field.ErrorList {
	text := strings.TrimSpace(patch)
	switch {
	case text == "":
		return field.ErrorList{field.Required(at, "must be a strategic merge patch or a list of JSON patch operations")}
	case text == cloudv1.Redacted:
		return redactedValue(at)
	case len(patch) > maxPatchBytes:
		return field.ErrorList{field.TooLong(at, "", maxPatchBytes)}
	case strings.HasPrefix(text, "@"):
		return field.ErrorList{field.Invalid(at, field.OmitValueType{}, "must be the patch's contents, not a file name")}
	}
	if err := rules.Talos.CheckPatch(patch); err != nil {
		return field.ErrorList{field.Invalid(at, field.OmitValueType{}, truncateError(err))}
	}
	return nil
}

func redactedValue(at *field.Path) field.ErrorList {
	return field.ErrorList{field.Invalid(at, cloudv1.Redacted, "is a placeholder for a hidden value; read the object again with the edit role")}
}

// validateConfig validates the configuration with patches appended to check.Patches. If the result is
// invalid, it uses binary search to find a patch that breaks the configuration, and reports that patch.
func validateConfig(rules Rules, check ConfigCheck, patches []cloudv1.InlinePatch, at *field.Path) field.ErrorList {
	if len(patches) == 0 {
		return nil
	}
	before := check.Patches
	checkUpTo := func(i int) error {
		check.Patches = slices.Concat(before, patchTexts(patches[:i+1]))
		return rules.Talos.CheckConfig(check)
	}
	last := len(patches) - 1
	if checkUpTo(last) == nil {
		return nil
	}
	i := sort.Search(last, func(i int) bool { return checkUpTo(i) != nil })
	return field.ErrorList{field.Invalid(at.Index(i).Child("patch"), field.OmitValueType{},
		fmt.Sprintf("results in an invalid %s configuration: %s", check.Role, truncateError(checkUpTo(i))))}
}

func patchTexts(patches []cloudv1.InlinePatch) (texts []string) {
	for _, p := range patches {
		texts = append(texts, p.Patch)
	}
	return texts
}

// truncateError limits the length of a Talos validation error.
func truncateError(err error) string {
	const limit = 1024
	s := strings.TrimSpace(err.Error())
	if len(s) > limit {
		s = strings.ToValidUTF8(s[:limit], "") + "…"
	}
	return s
}
