package cloud

import (
	"strings"

	"k8s.io/apimachinery/pkg/api/validate/content"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/util/validation/field"
	"k8s.io/client-go/util/jsonpath"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

const maxHealthChecks = 20

func validateHealthChecks(checks []cloudv1.HealthCheck, at *field.Path) (errs field.ErrorList) {
	if len(checks) > maxHealthChecks {
		return field.ErrorList{field.TooMany(at, len(checks), maxHealthChecks)}
	}
	for i, check := range checks {
		errs = append(errs, validateCheckedObject(check, at.Index(i))...)
		if err := validateExpectation(check, at.Index(i)); err != nil {
			errs = append(errs, err)
		}
	}
	return errs
}

func validateCheckedObject(check cloudv1.HealthCheck, at *field.Path) (errs field.ErrorList) {
	version, err := schema.ParseGroupVersion(check.APIVersion)
	if err != nil || version.Version == "" {
		errs = append(errs, field.Invalid(at.Child("apiVersion"), check.APIVersion, "must be a version or group/version, such as apps/v1"))
	}
	switch {
	case check.Kind == "":
		errs = append(errs, field.Required(at.Child("kind"), ""))
	case check.Kind == "Secret" && version.Group == "":
		errs = append(errs, field.Forbidden(at.Child("kind"), "a failing check would show the Secret's contents in the tenant's status"))
	}
	if check.Name == "" {
		errs = append(errs, field.Required(at.Child("name"), ""))
	}
	for _, problem := range content.IsPathSegmentName(check.Name) {
		errs = append(errs, field.Invalid(at.Child("name"), check.Name, problem))
	}
	for _, problem := range content.IsPathSegmentName(check.Namespace) {
		errs = append(errs, field.Invalid(at.Child("namespace"), check.Namespace, problem))
	}
	return errs
}

func validateExpectation(check cloudv1.HealthCheck, at *field.Path) *field.Error {
	switch {
	case check.Condition != "" && (check.JSONPath != "" || check.Equals != ""):
		return field.Forbidden(at.Child("condition"), "cannot be combined with jsonPath or equals")
	case check.Condition != "":
		return nil
	case check.JSONPath == "":
		return field.Required(at.Child("condition"), "set either condition, or jsonPath and equals")
	case check.Equals == "":
		return field.Required(at.Child("equals"), "jsonPath needs a value to compare with")
	case !strings.HasPrefix(check.JSONPath, "{"):
		return field.Invalid(at.Child("jsonPath"), check.JSONPath, "must be in braces, such as {.status.phase}")
	}
	if err := jsonpath.New("").Parse(check.JSONPath); err != nil {
		return field.Invalid(at.Child("jsonPath"), check.JSONPath, err.Error())
	}
	return nil
}
