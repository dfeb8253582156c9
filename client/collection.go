package client

import (
	"context"
	"encoding/json"
	"maps"
	"net/http"
	"net/url"

	"freehold.dev/freehold/api/meta"
)

// Collection gives access to the objects at one path, such as all tenants or one tenant's node
// groups. S and T are the spec and status types.
type Collection[S, T any] struct {
	c      *Client
	path   string // "/api/v1/tenants"
	dryRun bool
}

// ListOptions filters a list.
type ListOptions struct {
	// Selector is a Kubernetes label selector.
	Selector string
}

// pageLimit is the server's maximum page size.
const pageLimit = 500

// Get returns the named object. If there is none, the error satisfies [IsNotFound].
func (r Collection[S, T]) Get(ctx context.Context, name string) (*meta.Resource[S, T], error) {
	out, err := fetch[meta.Resource[S, T]](ctx, r.c, r.objectPath(name), nil)
	if err == nil && name == "events" && out.Metadata.Name == "" {
		// Without an object of this name, the path serves the collection's events.
		return nil, &Error{Code: http.StatusNotFound, Reason: "NotFound", Message: `"events" not found`}
	}
	return out, err
}

// Page returns up to limit objects from offset, ordered by name. A limit of 0 selects the server's
// default.
func (r Collection[S, T]) Page(ctx context.Context, o ListOptions, offset, limit int) (*meta.List[meta.Resource[S, T]], error) {
	q := params{"labelSelector": o.Selector, "offset": positive(offset), "limit": positive(limit)}
	return fetch[meta.List[meta.Resource[S, T]]](ctx, r.c, r.path, q)
}

// List reads all pages. Every object that exists throughout the call appears exactly once. The
// list's resource version is that of its first page.
func (r Collection[S, T]) List(ctx context.Context, o ListOptions) (*meta.List[meta.Resource[S, T]], error) {
	readPage := func(offset int) (*meta.List[meta.Resource[S, T]], error) {
		return r.Page(ctx, o, offset, pageLimit)
	}
	nameOf := func(item meta.Resource[S, T]) string { return item.Metadata.Name }
	return collect(readPage, nameOf)
}

// collect joins pages that are ordered by key. It requests each page so that it begins with the last
// item already read. If the page begins later than that, deletions may have moved unread items to
// lower offsets, so collect steps back by half a page and tries again.
func collect[R any](page func(offset int) (*meta.List[R], error), key func(R) string) (*meta.List[R], error) {
	all, err := page(0)
	if err != nil {
		return nil, err
	}
	pageSize := len(all.Items)
	offset := pageSize
	more := len(all.Items) < all.Total
	for more && pageSize > 0 {
		start := max(offset-1, 0)
		next, err := page(start)
		if err != nil {
			return nil, err
		}
		last := key(all.Items[len(all.Items)-1])
		overlaps := len(next.Items) > 0 && key(next.Items[0]) <= last
		if start > 0 && !overlaps {
			offset = max(start-pageSize/2, 0)
			continue
		}
		for _, item := range next.Items {
			if key(item) > last {
				all.Items = append(all.Items, item)
				last = key(item)
			}
		}
		offset = start + len(next.Items)
		more = offset < next.Total && len(next.Items) > 1
	}
	all.Total = len(all.Items)
	return all, nil
}

// DryRun returns a collection whose writes validate a change and return its result without storing
// it.
func (r Collection[S, T]) DryRun() Collection[S, T] {
	r.dryRun = true
	return r
}

// Create creates an object and returns it. If the name is taken, the error satisfies [IsConflict].
func (r Collection[S, T]) Create(ctx context.Context, in *meta.Resource[S, T]) (*meta.Resource[S, T], error) {
	return r.write(ctx, request{Method: http.MethodPost, Path: r.path, Body: writable(in)})
}

// Update replaces an object. If its resource version is stale, the error satisfies [IsConflict].
func (r Collection[S, T]) Update(ctx context.Context, in *meta.Resource[S, T]) (*meta.Resource[S, T], error) {
	return r.write(ctx, request{Method: http.MethodPut, Path: r.objectPath(in.Metadata.Name), Body: in})
}

// Patch applies a JSON merge patch (RFC 7386) to the named object and returns the result.
func (r Collection[S, T]) Patch(ctx context.Context, name string, patch []byte) (*meta.Resource[S, T], error) {
	header := http.Header{"Content-Type": {"application/merge-patch+json"}}
	return r.write(ctx, request{Method: http.MethodPatch, Path: r.objectPath(name), Header: header, Body: json.RawMessage(patch)})
}

func (r Collection[S, T]) write(ctx context.Context, req request) (*meta.Resource[S, T], error) {
	if r.dryRun {
		query := params{"dryRun": "true"}
		maps.Copy(query, req.Query)
		req.Query = query
	}
	return call[meta.Resource[S, T]](ctx, r.c, req)
}

const maxModifyAttempts = 10

// Modify reads an object, calls change on it, and updates it. It starts over after a conflict, up
// to ten times. An error from change is returned as is.
func (r Collection[S, T]) Modify(ctx context.Context, name string, change func(*meta.Resource[S, T]) error) (*meta.Resource[S, T], error) {
	delays := newBackOff()
	for attempt := 1; ; attempt++ {
		got, err := r.Get(ctx, name)
		if err != nil {
			return nil, err
		}
		if err := change(got); err != nil {
			return nil, err
		}
		out, err := r.Update(ctx, got)
		retryable := IsConflict(err) && got.Metadata.DeletionTimestamp == nil
		if !retryable || attempt == maxModifyAttempts {
			return out, err
		}
		if sleep(ctx, delays.NextBackOff()) != nil {
			return nil, err
		}
	}
}

// DeleteOptions configures [Collection.Delete].
type DeleteOptions struct {
	// ScaleDown also decrements the count of a machine's node group, so that the machine is not
	// replaced.
	ScaleDown bool
	// Force removes a machine from its tenant without contacting it. It requires the admin role.
	Force bool
	// KeepCluster forgets a tenant and its machines, but leaves its cluster running. The cluster's
	// secrets are erased, so get a talosconfig first. It requires the admin role.
	KeepCluster bool
	// ResourceVersion, if not zero, is the version that the object must have. A mismatch is a conflict.
	ResourceVersion int64
}

// Delete requests deletion and returns the object, which remains until its finalizers are removed.
// Repeating the request meanwhile is not an error.
func (r Collection[S, T]) Delete(ctx context.Context, name string, o DeleteOptions) (*meta.Resource[S, T], error) {
	q := params{"resourceVersion": positive(o.ResourceVersion)}
	if o.Force {
		q["force"] = "true"
	}
	if o.KeepCluster {
		q["keepCluster"] = "true"
	}
	if o.ScaleDown {
		q["scaleDown"] = "true"
	}
	return r.write(ctx, request{Method: http.MethodDelete, Path: r.objectPath(name), Query: q})
}

func (r Collection[S, T]) objectPath(name string) string { return r.path + "/" + url.PathEscape(name) }

// writable returns the body of a create request: the object's name, labels, annotations and spec.
func writable[S, T any](in *meta.Resource[S, T]) any {
	type metadata struct {
		Name        string            `json:"name,omitempty"`
		Labels      map[string]string `json:"labels,omitempty"`
		Annotations map[string]string `json:"annotations,omitempty"`
	}
	m := in.Metadata
	return map[string]any{"metadata": metadata{m.Name, m.Labels, m.Annotations}, "spec": in.Spec}
}
