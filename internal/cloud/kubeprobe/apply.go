package kubeprobe

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
)

const (
	// fieldManager is the manager name that Talos and talosctl use for bootstrap manifests.
	fieldManager = "talos"
	// annotationInventory is how talosctl recognizes those objects, since Talos 1.13.
	annotationInventory = "config.k8s.io/owning-inventory"
)

// Apply creates or updates a bootstrap object with a forced server-side apply.
func (c *Client) Apply(ctx context.Context, o *unstructured.Unstructured) error {
	path, err := c.objectPath(ctx, o)
	if err != nil {
		return err
	}
	var live struct{ Metadata metav1.ObjectMeta }
	if err := ignoreNotFound(c.get(ctx, path, &live)); err != nil {
		return err
	}
	if err := c.adopt(ctx, path, live.Metadata); err != nil {
		return err
	}
	if inventory := live.Metadata.Annotations[annotationInventory]; inventory != "" {
		o = o.DeepCopy()
		_ = unstructured.SetNestedField(o.Object, inventory, "metadata", "annotations", annotationInventory) // The API rejects malformed metadata.
	}
	return c.do(ctx, http.MethodPatch, path+"?force=true&fieldManager="+fieldManager, "application/apply-patch+yaml", o.Object, nil)
}

// adopt marks the fields that Talos set when it created an object as applied. Otherwise an apply
// would never remove a field that the manifest has dropped.
func (c *Client) adopt(ctx context.Context, path string, m metav1.ObjectMeta) error {
	find := func(operation metav1.ManagedFieldsOperationType) int {
		return slices.IndexFunc(m.ManagedFields, func(e metav1.ManagedFieldsEntry) bool {
			return e.Manager == fieldManager && e.Operation == operation && e.Subresource == ""
		})
	}
	created := find(metav1.ManagedFieldsOperationUpdate)
	if created < 0 || find(metav1.ManagedFieldsOperationApply) >= 0 {
		return nil
	}
	m.ManagedFields[created].Operation = metav1.ManagedFieldsOperationApply
	return c.do(ctx, http.MethodPatch, path, "application/merge-patch+json", map[string]any{
		"metadata": map[string]any{"resourceVersion": m.ResourceVersion, "managedFields": m.ManagedFields},
	}, nil)
}

func (c *Client) objectPath(ctx context.Context, o *unstructured.Unstructured) (string, error) {
	gvk := o.GroupVersionKind()
	path := "/api/" + url.PathEscape(gvk.Version)
	if gvk.Group != "" {
		path = "/apis/" + url.PathEscape(gvk.Group) + "/" + url.PathEscape(gvk.Version)
	}
	var list metav1.APIResourceList
	if err := ignoreNotFound(c.get(ctx, path, &list)); err != nil {
		return "", err
	}
	for _, r := range list.APIResources {
		if r.Kind != gvk.Kind || strings.Contains(r.Name, "/") { // A slash marks a subresource.
			continue
		}
		if r.Namespaced {
			path += "/namespaces/" + url.PathEscape(cmp.Or(o.GetNamespace(), "default"))
		}
		return path + "/" + r.Name + "/" + url.PathEscape(o.GetName()), nil
	}
	return "", fmt.Errorf("the cluster does not serve kind %s of %s", gvk.Kind, o.GetAPIVersion())
}
