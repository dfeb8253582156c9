package cloudprovider

import (
	"bytes"
	"context"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"regexp"

	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"freehold.dev/freehold/internal/cloud/kubeprobe"
)

// These limit the memory that a list can take. A short JSON value can decode to a large struct.
const (
	maxListBytes  = 16 << 20
	maxListValues = 500_000
	maxListItems  = 5000
)

// Fields is a JSON object in a merge patch.
type Fields = map[string]any

// Resource is a kind in a tenant's Kubernetes API, whose objects have the type T.
type Resource[T any] struct{ APIVersion, Kind, Plural string }

func (r Resource[T]) collection(namespace string) string {
	path := "/apis/" + r.APIVersion
	if r.APIVersion == "v1" {
		path = "/api/v1"
	}
	if namespace != "" {
		path += "/namespaces/" + url.PathEscape(namespace)
	}
	return path + "/" + r.Plural
}

func (r Resource[T]) path(o metav1.Object) string {
	return r.collection(o.GetNamespace()) + "/" + url.PathEscape(o.GetName())
}

// List returns the current objects in all namespaces. Any later change to the list causes another pass.
func (r Resource[T]) List(ctx context.Context, p *Pass) ([]*T, error) {
	body, err := p.client.Open(ctx, http.MethodGet, r.collection(""), "", nil)
	if err != nil {
		return nil, fmt.Errorf("list %s: %w", r.Plural, err)
	}
	defer func() { _ = body.Close() }()
	data, err := io.ReadAll(io.LimitReader(body, maxListBytes+1))
	p.listedBytes += len(data)
	if err != nil {
		return nil, fmt.Errorf("read the list of %s: %w", r.Plural, err)
	}
	items, version, err := decodeList[T](data)
	if err != nil {
		return nil, fmt.Errorf("list %s: %w", r.Plural, err)
	}
	p.watches = append(p.watches, r.collection("")+"?watch=true&resourceVersion="+url.QueryEscape(version))
	return items, nil
}

var errTooLarge = fmt.Errorf("the server reads at most %d objects, %d values or %d MiB", maxListItems, maxListValues, maxListBytes>>20)

func decodeList[T any](data []byte) (items []*T, version string, _ error) {
	if len(data) > maxListBytes || bytes.Count(data, []byte(",")) > maxListValues {
		return nil, "", errTooLarge
	}
	var list struct {
		Metadata metav1.ListMeta  `json:"metadata"`
		Items    []jsontext.Value `json:"items"`
	}
	switch err := json.Unmarshal(data, &list); {
	case err != nil:
		return nil, "", err
	case list.Metadata.ResourceVersion == "" || list.Metadata.Continue != "":
		return nil, "", errors.New("the response is not a complete list")
	case len(list.Items) > maxListItems:
		return nil, "", errTooLarge
	}
	options := json.WithUnmarshalers(json.UnmarshalFunc(decodeQuantity))
	for _, raw := range list.Items {
		item := new(T)
		if err := json.Unmarshal(raw, item, options); err != nil {
			return nil, "", err
		}
		items = append(items, item)
	}
	return items, list.Metadata.ResourceVersion, nil
}

var longExponent = regexp.MustCompile(`[eE][-+]?\d{3}`)

// decodeQuantity leaves q zero for a value such as 1e-999999999, which would take hours to parse.
func decodeQuantity(data []byte, q *resource.Quantity) error {
	const maxLength = 64
	if len(data) > maxLength || longExponent.Match(data) {
		return nil
	}
	return q.UnmarshalJSON(data)
}

// Create creates o.
func (r Resource[T]) Create(ctx context.Context, p *Pass, o metav1.Object) error {
	return p.send(ctx, http.MethodPost, r.collection(o.GetNamespace()), "application/json", o)
}

// Patch applies a merge patch to o, and does not update the argument. Like PatchStatus and Delete, it
// does nothing if o has changed since it was listed, because another pass follows then.
func (r Resource[T]) Patch(ctx context.Context, p *Pass, o metav1.Object, patch Fields) error {
	return p.patch(ctx, r.path(o), o, patch)
}

// PatchStatus merges status into that of o.
func (r Resource[T]) PatchStatus(ctx context.Context, p *Pass, o metav1.Object, status Fields) error {
	return p.patch(ctx, r.path(o)+"/status", o, Fields{"status": status})
}

// Delete deletes o.
func (r Resource[T]) Delete(ctx context.Context, p *Pass, o metav1.Object) error {
	options := metav1.NewRVDeletionPrecondition(o.GetResourceVersion())
	return ignoreChanged(p.send(ctx, http.MethodDelete, r.path(o), "application/json", options))
}

func (p *Pass) patch(ctx context.Context, path string, o metav1.Object, patch Fields) error {
	metadata := Fields{"resourceVersion": o.GetResourceVersion()}
	changes, _ := patch["metadata"].(Fields)
	maps.Copy(metadata, changes)
	patch = maps.Clone(patch)
	patch["metadata"] = metadata
	return ignoreChanged(p.send(ctx, http.MethodPatch, path, string(types.MergePatchType), patch))
}

func ignoreChanged(err error) error {
	if code := kubeprobe.Code(err); code == http.StatusConflict || code == http.StatusNotFound {
		return nil
	}
	return err
}

func (p *Pass) send(ctx context.Context, method, path, contentType string, in any) error {
	body, err := p.client.Open(ctx, method, path, contentType, in)
	if err != nil {
		return fmt.Errorf("%s %s: %w", method, path, err)
	}
	return body.Close()
}
