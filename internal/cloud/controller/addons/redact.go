package addons

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"regexp"

	"sigs.k8s.io/yaml"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
)

// quotedValue matches the part of a type error that shows the value.
var quotedValue = regexp.MustCompile(`(?s), got .*`)

// explainRefusal rewrites an error of the API server without the object's values, which may be secret.
func explainRefusal(ref addon.Ref, body json.RawMessage, err error) error {
	refused, ok := errors.AsType[*kubeprobe.StatusError](err)
	switch {
	case !ok:
		return err
	case refused.Code == http.StatusUnprocessableEntity:
		field := "a field"
		if refused.Details != nil && len(refused.Details.Causes) > 0 {
			field = cmp.Or(refused.Details.Causes[0].Field, field)
		}
		return finalError{fmt.Errorf("%s is invalid; correct it or, to change an immutable field, delete the object", field)}
	case ref.Is(addon.KindSecret):
		return fmt.Errorf("status %d %s", refused.Code, http.StatusText(int(refused.Code)))
	}
	var object fields
	_ = json.Unmarshal(body, &object) // It was decoded before it was sent.
	metadata, _ := object["metadata"].(fields)
	delete(metadata, "name")
	delete(metadata, "namespace")
	delete(object, "apiVersion")
	delete(object, "kind")
	return errors.New(addon.Redact(quotedValue.ReplaceAllString(refused.Error(), ""), object))
}

// redactValues removes the Helm values of a from err, which users with the view role see.
func redactValues(err error, a cloudv1.Addon) error {
	if err == nil || errors.Is(err, errSettling) {
		return err
	}
	var values fields
	_ = yaml.Unmarshal([]byte(cloud.TrimHelmValues(a.Values)), &values) // The API has validated them.
	redacted := errors.New(addon.Redact(err.Error(), values))
	if isFinal(err) {
		return finalError{redacted}
	}
	return redacted
}
