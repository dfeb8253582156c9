package addons

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
)

const (
	// requestTimeout exceeds the longest timeout of an admission webhook.
	requestTimeout   = 40 * time.Second
	maxResponseBytes = 48 << 20
	maxItems         = 10_000
	maxAPIVersions   = 500
	pageSize         = 500
	maxPages         = 400
)

// kube sends requests to a tenant's Kubernetes API, and bounds what the responses can cost.
type kube struct {
	client *kubeprobe.Client
	// broken is true once a request has had no response, or its credentials were rejected.
	broken bool
}

func (k *kube) do(ctx context.Context, method, path string, in, out any) error {
	if k.broken {
		return errors.New("waiting for the Kubernetes API")
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	contentType := "application/json"
	if method == http.MethodPatch {
		contentType = "application/apply-patch+yaml"
	}
	body, err := k.client.Open(ctx, method, path, contentType, in)
	if err != nil {
		k.broken = kubeprobe.Code(err) == 0 || kubeprobe.Code(err) == http.StatusUnauthorized
		return err
	}
	defer body.Close()
	data, err := io.ReadAll(io.LimitReader(body, maxResponseBytes+1))
	switch {
	case err != nil:
		k.broken = true
		return fmt.Errorf("read the response: %w", err)
	case len(data) > maxResponseBytes:
		return fmt.Errorf("the response exceeds %d MiB", maxResponseBytes>>20)
	case out == nil:
		return nil
	}
	return ignoreTypeError(json.Unmarshal(data, out))
}

// ignoreTypeError tolerates custom resources that give a well-known field another type. The decoder
// has then filled in all other fields.
func ignoreTypeError(err error) error {
	if mismatch, ok := errors.AsType[*json.UnmarshalTypeError](err); ok && mismatch.Field != "" {
		return nil
	}
	return err
}

func (k *kube) get(ctx context.Context, path string, out any) error {
	return k.do(ctx, http.MethodGet, path, nil, out)
}

// apply creates or updates an object with a forced server-side apply.
func (k *kube) apply(ctx context.Context, path, manager string, object any) error {
	return k.do(ctx, http.MethodPatch, path+"?force=true&fieldManager="+manager, object, nil)
}

// delete deletes an object, unless it has changed since it had the given resource version.
func (k *kube) delete(ctx context.Context, path, version string) error {
	options := fields{"propagationPolicy": "Background", "preconditions": fields{"resourceVersion": version}}
	return ignoreNotFound(k.do(ctx, http.MethodDelete, path, options, nil))
}

type fields = map[string]any

func ignoreNotFound(err error) error {
	if kubeprobe.Code(err) == http.StatusNotFound {
		return nil
	}
	return err
}

// bounded is a JSON array of limited length. Without a limit, a few bytes for each element could fill
// the server's memory. For the same reason, T must have arrays instead of slices and maps.
type bounded[T any] []T

func (b *bounded[T]) UnmarshalJSON(data []byte) error {
	decoder := json.NewDecoder(bytes.NewReader(data))
	if _, err := decoder.Token(); err != nil {
		return err
	}
	for decoder.More() {
		if len(*b) == maxItems {
			return fmt.Errorf("a list has more than %d items", maxItems)
		}
		var item T
		if err := ignoreTypeError(decoder.Decode(&item)); err != nil {
			return errors.New("a list has a malformed item")
		}
		*b = append(*b, item)
	}
	return nil
}

type list[T any] struct {
	Metadata struct{ ResourceVersion, Continue string }
	Items    bounded[T]
}

// listPages calls visit for each page of c in all namespaces, and returns the resource version of the list.
func listPages[T any](ctx context.Context, k *kube, c collection, visit func([]T) error) (version string, _ error) {
	query := url.Values{"limit": {strconv.Itoa(pageSize)}, "fieldSelector": {c.fieldSelector}}
	for range maxPages {
		var page list[T]
		if err := k.get(ctx, c.path("", "")+"?"+query.Encode(), &page); err != nil {
			return "", fmt.Errorf("list %s: %w", c.plural, err)
		}
		if err := visit(page.Items); err != nil {
			return "", err
		}
		if page.Metadata.Continue == "" {
			return page.Metadata.ResourceVersion, nil
		}
		query.Set("continue", page.Metadata.Continue)
	}
	return "", fmt.Errorf("list %s: there are more than %d pages", c.plural, maxPages)
}

// resource is a kind that the cluster serves.
type resource struct {
	Name, Kind string
	Namespaced bool
}

func groupPath(apiVersion string) string {
	group, version, named := strings.Cut(apiVersion, "/")
	if !named {
		return "/api/" + url.PathEscape(apiVersion)
	}
	return "/apis/" + url.PathEscape(group) + "/" + url.PathEscape(version)
}

// path returns the path of an object, or of a collection if ref has no name.
func (r *resource) path(ref addon.Ref) string {
	path := groupPath(ref.APIVersion)
	if r.Namespaced && ref.Namespace != "" {
		path += "/namespaces/" + url.PathEscape(ref.Namespace)
	}
	return strings.TrimSuffix(path+"/"+url.PathEscape(r.Name)+"/"+url.PathEscape(ref.Name), "/")
}

func (k *kube) resources(ctx context.Context, apiVersion string) ([]resource, error) {
	var served struct{ Resources bounded[resource] }
	if err := ignoreNotFound(k.get(ctx, groupPath(apiVersion), &served)); err != nil {
		return nil, fmt.Errorf("discover %s: %w", apiVersion, err)
	}
	return served.Resources, nil
}

// resolve returns the resource of ref, or nil if the cluster does not serve it.
func (k *kube) resolve(ctx context.Context, ref addon.Ref) (*resource, error) {
	served, err := k.resources(ctx, ref.APIVersion)
	for _, r := range served {
		if r.Kind == ref.Kind && !strings.Contains(r.Name, "/") { // A slash marks a subresource.
			r.Name = clip(r.Name)
			return &r, nil
		}
	}
	return nil, err
}

// clip copies as much of text as the name of an object can have.
func clip(text string) string { return fmt.Sprintf("%.253s", text) }

// Capabilities implements source.Cluster.
func (k *kube) Capabilities(ctx context.Context) (kubernetesVersion string, apiVersions []string, err error) {
	var version struct{ GitVersion string }
	if err := k.get(ctx, "/version", &version); err != nil {
		return "", nil, fmt.Errorf("read the version: %w", err)
	}
	var served struct {
		Groups bounded[struct {
			Versions [16]struct{ GroupVersion string }
		}]
	}
	if err := k.get(ctx, "/apis", &served); err != nil {
		return "", nil, fmt.Errorf("list the API groups: %w", err)
	}
	apiVersions = []string{"v1"}
	for _, group := range served.Groups {
		for _, v := range group.Versions {
			if v.GroupVersion != "" {
				apiVersions = append(apiVersions, clip(v.GroupVersion))
			}
		}
	}
	var kinds []string
	for _, apiVersion := range apiVersions {
		if len(apiVersions) > maxAPIVersions || len(kinds) > maxItems {
			return "", nil, fmt.Errorf("there are more than %d API versions or %d kinds", maxAPIVersions, maxItems)
		}
		// An aggregated API is unavailable while its pods are, and this chart may be what repairs them.
		resources, err := k.resources(ctx, apiVersion)
		if err != nil && kubeprobe.Code(err) != http.StatusServiceUnavailable {
			return "", nil, err
		}
		for _, r := range resources {
			kinds = append(kinds, apiVersion+"/"+clip(r.Kind))
		}
	}
	return clip(version.GitVersion), append(apiVersions, kinds...), nil
}

// Lookup implements source.Cluster.
func (k *kube) Lookup(ctx context.Context, ref addon.Ref) (found json.RawMessage, err error) {
	r, err := k.resolve(ctx, ref)
	if r == nil {
		return nil, err
	}
	err = k.get(ctx, r.path(ref), &found)
	return found, ignoreNotFound(err)
}
