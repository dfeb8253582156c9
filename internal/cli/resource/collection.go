package resource

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"slices"

	"golang.org/x/sync/errgroup"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/labels"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
)

// Collection accesses the objects of one kind. A method is called only if the kind lists the
// corresponding verb; kinds without the watch verb are polled.
type Collection interface {
	Get(ctx context.Context, name string) (*meta.Object, error)
	List(ctx context.Context, q Query) ([]meta.Object, error)
	// Watch yields the existing objects, a bookmark, and then every change.
	Watch(ctx context.Context, q Query) iter.Seq2[Event, error]
	// Replace stores desired. It returns a conflict if the object has changed since live was read.
	Replace(ctx context.Context, desired, live *meta.Object) (*meta.Object, error)
	// Delete requests deletion and reports whether the object is already gone.
	Delete(ctx context.Context, name string, o DeleteOptions) (gone bool, err error)
	// PreviewDelete returns what Delete would destroy, or the error with which it would fail.
	PreviewDelete(ctx context.Context, name string, o DeleteOptions) ([]meta.Consequence, error)
}

// Event is a change to an object.
type Event = meta.Event[meta.Object]

// Query selects objects. The caller filters the results, so a [Collection] may ignore Labels,
// Fields and Limit.
type Query struct {
	Name        string          // watch only this object
	Labels      labels.Selector // nil matches everything
	Fields      fields.Selector // keyed by dotted path; nil matches everything
	Limit       int             // 0 means no limit
	ShowDeleted bool            // include deleted objects that the server still records
	ShowRemains bool            // include those of them that left something behind
	Brief       bool            // spec fields that cost extra requests may be omitted
	OnRetry     func(error)     // called before a watch reconnects
}

// Field returns the value that q requires at path, or "".
func (q Query) Field(path string) string {
	if q.Fields == nil {
		return ""
	}
	value, _ := q.Fields.RequiresExactMatch(path)
	return value
}

// ServerLimit returns the limit to send to a server that can filter by the fields at paths. If q has
// other filters, the CLI must apply those to the whole list, so ServerLimit returns 0.
func (q Query) ServerLimit(paths ...string) int {
	if q.Labels != nil {
		return 0
	}
	filteredLocally := func(r fields.Requirement) bool { return !slices.Contains(paths, r.Field) || q.Field(r.Field) == "" }
	if q.Fields != nil && slices.ContainsFunc(q.Fields.Requirements(), filteredLocally) {
		return 0
	}
	return q.Limit
}

func (q Query) labelSelector() string {
	if q.Labels == nil {
		return ""
	}
	return q.Labels.String()
}

func (q Query) matches(o *meta.Object) bool {
	if q.Labels != nil && !q.Labels.Matches(labels.Set(o.Metadata.Labels)) {
		return false
	}
	if q.Fields == nil {
		return true
	}
	values := fields.Set{}
	data := prune(unstructured(o))
	for _, r := range q.Fields.Requirements() {
		values[r.Field] = evaluate("{."+r.Field+"}", data)
	}
	return q.Fields.Matches(values)
}

// ReadOnly provides the methods of [Collection] other than Get and List, for embedding.
type ReadOnly struct{}

// Watch yields [errors.ErrUnsupported].
func (ReadOnly) Watch(context.Context, Query) iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) { yield(Event{}, errors.ErrUnsupported) }
}

// Replace returns [errors.ErrUnsupported].
func (ReadOnly) Replace(context.Context, *meta.Object, *meta.Object) (*meta.Object, error) {
	return nil, errors.ErrUnsupported
}

// Delete returns [errors.ErrUnsupported].
func (ReadOnly) Delete(context.Context, string, DeleteOptions) (bool, error) {
	return false, errors.ErrUnsupported
}

// PreviewDelete returns [errors.ErrUnsupported].
func (ReadOnly) PreviewDelete(context.Context, string, DeleteOptions) ([]meta.Consequence, error) {
	return nil, errors.ErrUnsupported
}

// OpenPath returns the collection of a discovered kind at an API path.
func OpenPath(c *client.Client, path string) Collection {
	return restCollection{client.Objects(c, path)}
}

type restCollection struct {
	client.Collection[json.RawMessage, json.RawMessage]
}

func (c restCollection) List(ctx context.Context, q Query) ([]meta.Object, error) {
	list, err := c.Collection.List(ctx, client.ListOptions{Selector: q.labelSelector()})
	if err != nil {
		return nil, err
	}
	return list.Items, nil
}

func (c restCollection) Watch(ctx context.Context, q Query) iter.Seq2[Event, error] {
	return c.Collection.Watch(ctx, client.WatchOptions{Name: q.Name, Selector: q.labelSelector(), OnRetry: q.OnRetry})
}

func (c restCollection) Replace(ctx context.Context, desired, _ *meta.Object) (*meta.Object, error) {
	return c.Update(ctx, desired)
}

func (c restCollection) Delete(ctx context.Context, name string, o DeleteOptions) (bool, error) {
	deleted, err := c.Collection.Delete(ctx, name, o.forServer())
	return err == nil && len(deleted.Metadata.Finalizers) == 0, err
}

func (c restCollection) PreviewDelete(ctx context.Context, name string, o DeleteOptions) ([]meta.Consequence, error) {
	deleted, err := c.DryRun().Delete(ctx, name, o.forServer())
	if err != nil {
		return nil, err
	}
	if deleted.DryRun == nil {
		return nil, fmt.Errorf("the server did not preview the deletion of %q", name)
	}
	return deleted.DryRun.Consequences, nil
}

// List returns the objects of parent that match q. An empty parent means all parents.
func (k *Kind) List(ctx context.Context, parent string, q Query) ([]meta.Object, error) {
	if parent == "" && k.scoped() && !k.ListsAcrossParents {
		return k.listEachParent(ctx, q)
	}
	items, err := k.Open(k.client, parent).List(ctx, q)
	items = slices.DeleteFunc(items, func(o meta.Object) bool { return !q.matches(&o) })
	if k.DisplayName != "" {
		k.sortByDisplayName(items)
	}
	if q.Limit > 0 && len(items) > q.Limit {
		items = items[:q.Limit]
	}
	return items, err
}

func (k *Kind) listEachParent(ctx context.Context, q Query) ([]meta.Object, error) {
	parents, err := k.parent.List(ctx, "", Query{Brief: true})
	if err != nil {
		return nil, err
	}
	lists := make([][]meta.Object, len(parents))
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(8)
	for i, parent := range parents {
		g.Go(func() (err error) {
			lists[i], err = k.List(ctx, parent.Metadata.Name, q)
			if client.IsNotFound(err) {
				return nil // the parent was just deleted
			}
			return err
		})
	}
	err = g.Wait()
	return slices.Concat(lists...), err
}
