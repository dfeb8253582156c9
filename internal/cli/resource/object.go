package resource

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"reflect"
	"slices"
	"strings"
	"time"

	"k8s.io/client-go/util/jsonpath"
	kjson "sigs.k8s.io/json"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
)

// Status holds the status fields that every kind has. Adapters embed it.
type Status meta.Readiness

// NewStatus returns a status with a Ready condition.
func NewStatus(generation int64, ready bool, reason, message string, since time.Time) Status {
	c := meta.Condition{Type: meta.ConditionReady, Status: meta.ConditionFalse, Reason: reason, Message: message, LastTransitionTime: since}
	if ready {
		c.Status = meta.ConditionTrue
	}
	return Status{ObservedGeneration: generation, Conditions: []meta.Condition{c}}
}

// MarkStalled adds a Stalled condition, which makes wait fail instead of timing out. s must have
// been returned by [NewStatus].
func (s *Status) MarkStalled() {
	c := s.Conditions[0]
	c.Type, c.Status = meta.ConditionStalled, meta.ConditionTrue
	s.Conditions = append(s.Conditions, c)
}

func statusOf(o *meta.Object) Status {
	var s Status
	_ = json.Unmarshal(o.Status, &s) // a missing status leaves ObservedGeneration at 0
	return s
}

// condition returns the zero value if the condition is not set.
func (s *Status) condition(name string) meta.Condition {
	for _, c := range s.Conditions {
		if strings.EqualFold(c.Type, name) {
			return c
		}
	}
	return meta.Condition{}
}

// NewObject returns an unstructured object. It panics if spec or status cannot be marshaled.
func NewObject(m meta.Metadata, spec, status any) *meta.Object {
	return &meta.Object{Metadata: m, Spec: mustJSON(spec), Status: mustJSON(status)}
}

// Convert converts a list of API values to objects.
func Convert[T any](items []T, convert func(*T) *meta.Object) []meta.Object {
	objects := make([]meta.Object, len(items))
	for i := range items {
		objects[i] = *convert(&items[i])
	}
	return objects
}

// NotFound returns an error that satisfies [client.IsNotFound].
func NotFound(singular, name string) error {
	return &client.Error{Code: http.StatusNotFound, Reason: "NotFound", Message: fmt.Sprintf("%s %q not found", singular, name)}
}

// DecodeStrict decodes JSON into v and rejects unknown fields.
func DecodeStrict(data []byte, v any) error {
	unknown, err := kjson.UnmarshalStrict(data, v)
	if mismatch, ok := errors.AsType[*json.UnmarshalTypeError](err); ok && mismatch.Type.Kind() == reflect.String {
		return fmt.Errorf("%s must be a string, not a %s; put it in quotes", mismatch.Field, mismatch.Value)
	}
	return errors.Join(append(unknown, err)...)
}

func mustJSON(v any) json.RawMessage {
	data, err := json.Marshal(v)
	if err != nil {
		panic(err)
	}
	return data
}

// unstructured returns the JSON form of v, or nil if that is not an object.
func unstructured(v any) map[string]any {
	var out map[string]any
	_ = kjson.UnmarshalCaseSensitivePreserveInts(mustJSON(v), &out)
	return out
}

// evaluate returns the output of a JSONPath template, or "" if it does not apply to data.
func evaluate(template string, data any) string {
	var b strings.Builder
	path := jsonpath.New("").AllowMissingKeys(true)
	if path.Parse(template) != nil || path.Execute(&b, data) != nil {
		return ""
	}
	return b.String()
}

// prune returns a copy of v without the keys whose values are null or empty. Zero and false stay.
func prune(v any) any {
	switch v := v.(type) {
	case map[string]any:
		out := map[string]any{}
		for key, value := range v {
			value = prune(value)
			if value != nil && value != "" {
				out[key] = value
			}
		}
		if len(out) > 0 {
			return out
		}
	case []any:
		var out []any
		for _, value := range v {
			pruned := prune(value)
			if _, isObject := value.(map[string]any); isObject && pruned == nil {
				pruned = map[string]any{} // such as an empty CD drive
			}
			out = append(out, pruned)
		}
		if len(out) > 0 {
			return out
		}
	default:
		return v
	}
	return nil
}

// declared returns the parts of o that a manifest sets.
func declared(o *meta.Object) any {
	return prune(unstructured(map[string]any{"labels": o.Metadata.Labels, "annotations": o.Metadata.Annotations, "spec": o.Spec}))
}

// differs reports whether two versions of an object declare different things. The generation
// reveals changes to write-only fields.
func differs(a, b *meta.Object) bool {
	sameMetadata := a.Metadata.Generation == b.Metadata.Generation &&
		maps.Equal(a.Metadata.Labels, b.Metadata.Labels) &&
		maps.Equal(a.Metadata.Annotations, b.Metadata.Annotations) &&
		slices.Equal(a.Metadata.Finalizers, b.Metadata.Finalizers)
	return !sameMetadata || !reflect.DeepEqual(declared(a), declared(b))
}

// document returns o in manifest form.
func (k *Kind) document(o *meta.Object) map[string]any {
	metadata := unstructured(o.Metadata)
	maps.DeleteFunc(metadata, func(_ string, v any) bool {
		if m, ok := v.(map[string]any); ok {
			return len(m) == 0
		}
		return prune(v) == nil
	})
	return map[string]any{"apiVersion": meta.APIVersion, "kind": k.Kind, "metadata": metadata, "spec": o.Spec, "status": o.Status}
}
