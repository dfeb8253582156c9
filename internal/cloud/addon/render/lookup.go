package render

import (
	"context"
	"encoding/json"
	"slices"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic"

	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/addon/source"
)

// recordedCluster serves the template function "lookup" from the parent's answers, and collects the
// queries that have none yet. Without it, many charts would generate new passwords at each upgrade.
type recordedCluster struct {
	answers []source.Lookup
	missing []addon.Ref
}

// GetClientFor treats every kind as namespaced. The parent knows the actual scope.
func (c *recordedCluster) GetClientFor(apiVersion, kind string) (dynamic.NamespaceableResourceInterface, bool, error) {
	return query{cluster: c, ref: addon.Ref{APIVersion: apiVersion, Kind: kind}}, true, nil
}

// query implements the three methods that Helm calls.
type query struct {
	dynamic.ResourceInterface
	cluster *recordedCluster
	ref     addon.Ref
}

func (q query) Namespace(name string) dynamic.ResourceInterface {
	q.ref.Namespace = name
	return q
}

func (q query) Get(_ context.Context, name string, _ metav1.GetOptions, _ ...string) (*unstructured.Unstructured, error) {
	q.ref.Name = name
	object := new(unstructured.Unstructured)
	return object, q.answer(object)
}

func (q query) List(context.Context, metav1.ListOptions) (*unstructured.UnstructuredList, error) {
	list := new(unstructured.UnstructuredList)
	return list, q.answer(list)
}

func (q query) answer(into json.Unmarshaler) error {
	c := q.cluster
	i := slices.IndexFunc(c.answers, func(l source.Lookup) bool { return l.Ref == q.ref })
	if i >= 0 && len(c.answers[i].Found) > 0 {
		return into.UnmarshalJSON(c.answers[i].Found)
	}
	if i < 0 && !slices.Contains(c.missing, q.ref) {
		c.missing = append(c.missing, q.ref)
	}
	return apierrors.NewNotFound(schema.GroupResource{Resource: q.ref.Kind}, q.ref.Name)
}
