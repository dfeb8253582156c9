package cloud

import (
	"cmp"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/apimachinery/pkg/util/validation/field"
	"k8s.io/apimachinery/pkg/util/version"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/kernel/download"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/yamlbudget"
)

const (
	// MaxAddons limits the length of spec.addons.
	MaxAddons = 32
	// maxAddonName is Helm's limit for the name of a release.
	maxAddonName = 53
	maxAddonURL  = 2000
	// maxInlineAddonBytes limits all manifests and values together, so that a tenant fits in a request.
	maxInlineAddonBytes = 768 << 10
)

var (
	chartName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,99}$`)
	sha256Hex = regexp.MustCompile(`^[0-9a-f]{64}$`)
)

// ValidateAddons returns the errors in spec.addons. It parses their manifests, so it is too slow to
// call in a transaction.
func ValidateAddons(addons []cloudv1.Addon, plugins cloudv1.Plugins) (errs field.ErrorList) {
	list := field.NewPath("spec", "addons")
	if len(addons) > MaxAddons {
		return field.ErrorList{field.TooMany(list, len(addons), MaxAddons)}
	}
	size := 0
	budget := yamlbudget.New(addon.MaxBytes)
	for i, a := range addons {
		at := list.Index(i)
		size += len(a.Manifest) + len(a.Values)
		if size > maxInlineAddonBytes {
			return append(errs, field.Forbidden(at, fmt.Sprintf("manifests and values exceed %d KiB in total; use url for a large manifest", maxInlineAddonBytes>>10)))
		}
		name := at.Child("name")
		switch {
		case len(a.Name) > maxAddonName || len(validation.IsDNS1123Label(a.Name)) > 0:
			errs = append(errs, field.Invalid(name, resource.Truncate(a.Name), fmt.Sprintf("must be a DNS label of at most %d characters", maxAddonName)))
		case strings.HasPrefix(a.Name, cloudv1.BuiltinAddonPrefix):
			errs = append(errs, field.Invalid(name, a.Name, "must not start with "+cloudv1.BuiltinAddonPrefix))
		case a.Name == plugins.CNI.Type || a.Name == plugins.CSI.Type:
			errs = append(errs, field.Invalid(name, a.Name, "is taken by spec.plugins"))
		case slices.ContainsFunc(addons[:i], func(other cloudv1.Addon) bool { return other.Name == a.Name }):
			errs = append(errs, field.Duplicate(name, a.Name))
		}
		if a.Namespace != "" && len(validation.IsDNS1123Label(a.Namespace)) > 0 {
			errs = append(errs, field.Invalid(at.Child("namespace"), resource.Truncate(a.Namespace), "must be a DNS label"))
		}
		if a.Privileged && a.Namespace == "" {
			errs = append(errs, field.Required(at.Child("namespace"), "privileged applies to a whole namespace"))
		}
		errs = append(errs, validateAddonSource(a, budget, at)...)
	}
	return errs
}

func validateAddonSource(a cloudv1.Addon, budget *yamlbudget.Budget, at *field.Path) field.ErrorList {
	hasChart := a.Chart != cloudv1.AddonChart{}
	sources := slices.DeleteFunc([]bool{hasChart, a.Manifest != "", a.URL != ""}, func(set bool) bool { return !set })
	switch {
	case len(sources) != 1:
		return field.ErrorList{field.Invalid(at, field.OmitValueType{}, "must have exactly one of chart, manifest and url")}
	case a.Values != "" && !hasChart:
		return field.ErrorList{field.Forbidden(at.Child("values"), "is only allowed with chart")}
	case a.SHA256 != "" && a.Manifest != "":
		return field.ErrorList{field.Forbidden(at.Child("sha256"), "is only allowed with chart or url")}
	case a.SHA256 != "" && !sha256Hex.MatchString(a.SHA256):
		return field.ErrorList{field.Invalid(at.Child("sha256"), resource.Truncate(a.SHA256), "must be 64 lowercase hexadecimal digits")}
	case hasChart:
		return append(validateChart(a.Chart, at.Child("chart")), validateValues(a.Values, at.Child("values"))...)
	case a.URL != "":
		return validateSourceURL(a.URL, at.Child("url"), "https", "http")
	case a.Manifest == cloudv1.Redacted:
		return redactedValue(at.Child("manifest"))
	}
	objects, err := addon.Parse(a.Manifest, cmp.Or(a.Namespace, "default"), budget)
	if err == nil {
		err = addon.Check(objects)
	}
	if err != nil {
		return field.ErrorList{field.Invalid(at.Child("manifest"), field.OmitValueType{}, err.Error())}
	}
	return nil
}

func validateChart(c cloudv1.AddonChart, at *field.Path) field.ErrorList {
	errs := validateRepository(c.Repository, at.Child("repository"))
	if !chartName.MatchString(c.Name) {
		errs = append(errs, field.Invalid(at.Child("name"), resource.Truncate(c.Name), "must be a chart's name without its repository, such as metallb"))
	}
	const maxLength = 128
	if _, err := version.ParseSemantic(c.Version); err != nil || len(c.Version) > maxLength {
		errs = append(errs, field.Invalid(at.Child("version"), resource.Truncate(c.Version), "must be an exact version such as 0.15.2"))
	}
	return errs
}

func validateRepository(text string, at *field.Path) field.ErrorList {
	return validateSourceURL(text, at, "https", "http", "oci")
}

// validateSourceURL rejects anything that could hold a credential, because URLs are not redacted.
func validateSourceURL(text string, at *field.Path, schemes ...string) field.ErrorList {
	invalid := func(detail string) field.ErrorList {
		return field.ErrorList{field.Invalid(at, field.OmitValueType{}, detail)}
	}
	u, err := url.Parse(text)
	switch {
	case len(text) > maxAddonURL:
		return field.ErrorList{field.TooLong(at, "", maxAddonURL)}
	case err != nil || u.Hostname() == "" || !slices.Contains(schemes, u.Scheme):
		return invalid("must be a URL with the scheme " + strings.Join(schemes, " or "))
	case u.User != nil || strings.ContainsAny(text, "?#"):
		return invalid("must not have credentials, a query or a fragment")
	}
	if err := download.CheckHost(u.Hostname()); err != nil {
		return invalid(err.Error())
	}
	return nil
}
