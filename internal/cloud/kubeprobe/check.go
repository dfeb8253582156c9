package kubeprobe

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	utiljson "k8s.io/apimachinery/pkg/util/json"
	"k8s.io/client-go/util/jsonpath"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// Check returns nil if the object of check exists and meets it.
func (c *Client) Check(ctx context.Context, check cloudv1.HealthCheck) error {
	ref := new(unstructured.Unstructured)
	ref.SetAPIVersion(check.APIVersion)
	ref.SetKind(check.Kind)
	ref.SetNamespace(check.Namespace)
	ref.SetName(check.Name)
	path, err := c.objectPath(ctx, ref)
	if err != nil {
		return err
	}
	var object json.RawMessage
	if err := c.get(ctx, path, &object); err != nil {
		return err
	}
	if check.Condition != "" {
		return checkCondition(object, check.Condition)
	}
	return checkValue(object, check.JSONPath, check.Equals)
}

func checkCondition(object []byte, kind string) error {
	var parsed struct {
		Status struct {
			Conditions []struct{ Type, Status, Message string }
		}
	}
	if err := json.Unmarshal(object, &parsed); err != nil {
		return fmt.Errorf("decode status.conditions: %w", err)
	}
	for _, c := range parsed.Status.Conditions {
		switch {
		case c.Type != kind:
		case c.Status == "True":
			return nil
		case c.Message == "":
			return fmt.Errorf("condition %s is %s", kind, c.Status)
		default:
			return fmt.Errorf("condition %s is %s: %.200s", kind, c.Status, c.Message)
		}
	}
	return fmt.Errorf("condition %s is missing", kind)
}

func checkValue(object []byte, template, want string) error {
	var parsed map[string]any
	// Unlike encoding/json, this decoder keeps integers, so that they print and compare as in kubectl.
	if err := utiljson.Unmarshal(object, &parsed); err != nil {
		return fmt.Errorf("decode the object: %w", err)
	}
	path := jsonpath.New("")
	if err := path.Parse(template); err != nil {
		return fmt.Errorf("parse %s: %w", template, err)
	}
	var got strings.Builder
	if err := path.Execute(&got, parsed); err != nil {
		return fmt.Errorf("evaluate %s: %w", template, err)
	}
	if got.String() != want {
		return fmt.Errorf("%s is %.200q, not %q", template, got.String(), want)
	}
	return nil
}
