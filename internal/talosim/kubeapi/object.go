package kubeapi

import (
	"time"

	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/labels"
)

// Object is a Kubernetes object of any kind.
type Object = *unstructured.Unstructured

// NewObject returns an object with only its type, namespace and name set.
func NewObject(r *Resource, namespace, name string) Object {
	o := &unstructured.Unstructured{Object: map[string]any{}}
	o.SetAPIVersion(r.APIVersion())
	o.SetKind(r.Kind)
	o.SetName(name)
	o.SetNamespace(namespace)
	return o
}

// Condition returns the status of the condition of the given type, or "" if there is none.
func Condition(o Object, typ string) string {
	list, _, _ := unstructured.NestedSlice(o.Object, "status", "conditions")
	for _, c := range list {
		if m, ok := c.(map[string]any); ok && m["type"] == typ {
			s, _ := m["status"].(string)
			return s
		}
	}
	return ""
}

// SetCondition adds or replaces a condition. The transition time changes only with the status.
func SetCondition(o Object, typ, status, reason, message string, now time.Time) {
	at := now.UTC().Format(time.RFC3339)
	c := map[string]any{
		"type": typ, "status": status, "reason": reason, "message": message, "lastHeartbeatTime": at, "lastTransitionTime": at,
	}
	list, _, _ := unstructured.NestedSlice(o.Object, "status", "conditions")
	for i := range list {
		if m, ok := list[i].(map[string]any); ok && m["type"] == typ {
			if m["status"] == status {
				c["lastTransitionTime"] = m["lastTransitionTime"]
			}
			list[i] = c
			_ = unstructured.SetNestedSlice(o.Object, list, "status", "conditions")
			return
		}
	}
	_ = unstructured.SetNestedSlice(o.Object, append(list, c), "status", "conditions")
}

// Bool returns a boolean field, or false if it is missing.
func Bool(o Object, path ...string) bool {
	b, _, _ := unstructured.NestedBool(o.Object, path...)
	return b
}

// String returns a string field, or "" if it is missing.
func String(o Object, path ...string) string {
	s, _, _ := unstructured.NestedString(o.Object, path...)
	return s
}

// Set sets a field to a copy of value. It does nothing if a parent field is not an object.
func Set(o Object, value any, path ...string) {
	_ = unstructured.SetNestedField(o.Object, value, path...)
}

// MergeLabels adds or overwrites labels.
func MergeLabels(o Object, add map[string]string) {
	o.SetLabels(labels.Merge(o.GetLabels(), add))
}

// MergeAnnotations adds or overwrites annotations.
func MergeAnnotations(o Object, add map[string]string) {
	if len(add) > 0 {
		o.SetAnnotations(labels.Merge(o.GetAnnotations(), add))
	}
}
