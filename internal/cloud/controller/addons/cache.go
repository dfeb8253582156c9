package addons

import (
	"context"
	"fmt"
	"net/url"
	"sync"
	"sync/atomic"
	"time"

	"k8s.io/apimachinery/pkg/runtime/schema"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
)

// maxKinds limits a tenant's watches.
const maxKinds = 100

// cache holds the releases and the objects of a tenant's add-ons. It lists each kind when it is first
// needed, and again in the first pass after a watch has reported a change.
type cache struct {
	*kube
	timing   cluster.Timing
	wake     func()
	watchers sync.WaitGroup

	kinds map[schema.GroupVersionKind]*listing
	// builtin holds the discovered resources that are not custom, and so keep their names and scopes.
	builtin map[addon.Ref]*resource
	// scans holds the latest scan of each collection. An outdated one is reused until its keepUntil.
	scans map[collection]*scan
	// releases is valid if releaseWatch is not nil.
	releases     map[string]*release
	releaseWatch *watch
}

// listing holds the objects of one kind that belong to add-ons.
type listing struct {
	resource *resource // nil if the kind is not served
	watch    *watch
	objects  map[objectKey]*observed
}

// objectKey identifies an object, whatever version of its API refers to it.
type objectKey struct {
	kind            schema.GroupKind
	namespace, name string
}

// located is an object's place in the cluster.
type located struct {
	// Ref has no namespace if the kind is cluster-scoped.
	addon.Ref
	// path is empty if the kind is not served.
	path string
	// live is nil unless the object exists, and belongs to an add-on or was found by a scan.
	live  *observed
	watch *watch
}

func keyOf(ref addon.Ref) objectKey {
	return objectKey{ref.GroupVersionKind().GroupKind(), ref.Namespace, ref.Name}
}

// clusterScopedKey returns the key that ref has if its kind is cluster-scoped.
func clusterScopedKey(ref addon.Ref) objectKey {
	ref.Namespace = ""
	return keyOf(ref)
}

type watch struct {
	stale atomic.Bool
	stop  context.CancelFunc
}

func newCache(client *kubeprobe.Client, timing cluster.Timing, wake func()) *cache {
	return &cache{
		kube: &kube{client: client}, timing: timing, wake: wake,
		kinds: map[schema.GroupVersionKind]*listing{}, builtin: map[addon.Ref]*resource{}, scans: map[collection]*scan{},
	}
}

// expire forgets the lists that are stale, or all of them.
func (c *cache) expire(all bool) {
	expired := func(w *watch) bool {
		if w != nil && (all || w.stale.Load()) {
			w.stop()
			return true
		}
		return w == nil
	}
	for kind, l := range c.kinds {
		if expired(l.watch) {
			delete(c.kinds, kind)
		}
	}
	for of, s := range c.scans {
		mayRepeat := all || !time.Now().Before(s.keepUntil)
		if mayRepeat && expired(s.watch) {
			delete(c.scans, of)
		}
	}
	if expired(c.releaseWatch) {
		c.releaseWatch = nil
	}
}

func (c *cache) close() {
	c.expire(true)
	c.watchers.Wait()
	c.client.Close()
}

func (c *cache) locate(ctx context.Context, ref addon.Ref) (located, error) {
	l := c.kinds[ref.GroupVersionKind()]
	if l == nil {
		var err error
		if l, err = c.list(ctx, addon.Ref{APIVersion: ref.APIVersion, Kind: ref.Kind}); err != nil {
			return located{}, fmt.Errorf("list kind %s: %w", ref.Kind, err)
		}
		c.kinds[ref.GroupVersionKind()] = l
	}
	if l.resource == nil {
		return located{Ref: ref}, nil
	}
	if !l.resource.Namespaced {
		ref.Namespace = ""
	}
	return located{Ref: ref, path: l.resource.path(ref), live: l.objects[keyOf(ref)], watch: l.watch}, nil
}

func (c *cache) list(ctx context.Context, ref addon.Ref) (*listing, error) {
	total := 0
	for _, l := range c.kinds {
		total += len(l.objects)
	}
	if len(c.kinds) >= maxKinds || total > maxItems {
		return nil, fmt.Errorf("the add-ons have more than %d kinds or %d objects", maxKinds, maxItems)
	}
	r, err := c.discover(ctx, ref)
	if r == nil {
		return &listing{}, err
	}
	path := r.path(ref) + "?labelSelector=" + url.QueryEscape(cloudv1.LabelAddon)
	var found list[liveObject]
	if err := c.get(ctx, path, &found); err != nil {
		delete(c.builtin, ref) // An upgrade of Kubernetes may have removed it.
		return nil, err
	}
	l := &listing{resource: r, watch: c.watch(path, found.Metadata.ResourceVersion), objects: map[objectKey]*observed{}}
	for _, o := range found.Items {
		ref.Namespace = clip(o.Metadata.Namespace)
		ref.Name = clip(o.Metadata.Name)
		l.objects[keyOf(ref)] = observe(ref, &o)
	}
	return l, nil
}

// discover is like resolve, but remembers the built-in kinds.
func (c *cache) discover(ctx context.Context, kind addon.Ref) (*resource, error) {
	if known, ok := c.builtin[kind]; ok {
		return known, nil
	}
	r, err := c.resolve(ctx, kind)
	if r != nil && !kind.IsCustom() && len(c.builtin) < maxKinds {
		c.builtin[kind] = r
	}
	return r, err
}

// watch wakes the controller once the list at path may have changed since it had the given version.
func (c *cache) watch(path, version string) *watch {
	ctx, stop := context.WithCancel(context.Background())
	w := &watch{stop: stop}
	path += "&watch=true&resourceVersion=" + url.QueryEscape(clip(version))
	c.watchers.Go(func() {
		// The interval keeps a cluster that never stops changing from occupying the server.
		started := time.Now()
		interval := c.timing.FastProbeInterval / 2
		if c.awaitEvent(ctx, path) != nil {
			interval = c.timing.ProbeInterval
		}
		w.stale.Store(true)
		select {
		case <-ctx.Done():
		case <-time.After(max(interval-time.Since(started), time.Millisecond)):
			c.wake()
		}
	})
	return w
}

// awaitEvent has a deadline, because an API server that is cut off from etcd sends no events.
func (c *cache) awaitEvent(ctx context.Context, path string) error {
	ctx, cancel := context.WithTimeout(ctx, c.timing.Resync)
	defer cancel()
	return c.client.AwaitEvent(ctx, path)
}
