package addons

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"time"

	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
)

const (
	// objectsPerInterval is how many objects lengthen the pause after a scan by one probe interval.
	objectsPerInterval = 1000
	// maxAncestors limits the direct and indirect owners of one workload.
	maxAncestors = 16
)

// collection is a built-in namespaced kind, or those of its objects that match a field selector.
type collection struct{ apiVersion, kind, plural, fieldSelector string }

// path returns the path of an object, or of all objects if name is empty. The empty namespace stands for all.
func (c collection) path(namespace, name string) string {
	r := resource{Name: c.plural, Namespaced: true}
	return r.path(addon.Ref{APIVersion: c.apiVersion, Namespace: namespace, Name: name})
}

// longRunningPods are the pods that are not tasks.
var longRunningPods = collection{"v1", "Pod", "pods", "spec.restartPolicy=Always"}

var operandCollections = []collection{
	{"apps/v1", "Deployment", "deployments", ""},
	{"apps/v1", "ReplicaSet", "replicasets", ""},
	{"apps/v1", "StatefulSet", "statefulsets", ""},
	{"apps/v1", "DaemonSet", "daemonsets", ""},
	longRunningPods,
}

// scan holds the objects of one collection, in all namespaces, that may be operands of an add-on.
type scan struct {
	candidates []candidate
	err        error
	startedAt  time.Time
	// keepUntil keeps a cluster that never stops changing from being listed continuously.
	keepUntil time.Time
	// watch is nil if the scan has to be repeated even without a change.
	watch *watch
}

func (s *scan) outdated() bool { return s.watch == nil || s.watch.stale.Load() }

// candidate is a workload or pod that has an owner, or the label freehold.dev/required-by.
type candidate struct {
	located
	requiredBy string
	// ancestors are its direct and indirect owners. A cluster-scoped one can have the namespace of its dependent.
	ancestors []addon.Ref
	// unresolved is why ancestors may be incomplete. It is only set if the candidate is not healthy.
	unresolved error
}

// scan returns the cached scan of a collection, or makes one.
func (c *cache) scan(ctx context.Context, of collection) *scan {
	if cached, ok := c.scans[of]; ok {
		return cached
	}
	s := &scan{startedAt: time.Now()}
	owners := newOwnerReader(c.kube)
	listed := 0
	version, err := listPages(ctx, c.kube, of, func(page []liveObject) error {
		listed += len(page)
		for _, o := range page {
			if max(len(s.candidates), owners.reads) > maxItems {
				return fmt.Errorf("the cluster's %s have more than %d owner references", of.plural, maxItems)
			}
			if mayBeOperand(of, &o) {
				s.candidates = append(s.candidates, newCandidate(ctx, owners, of, &o))
			}
		}
		return nil
	})
	s.err = err
	extra := c.timing.ProbeInterval * time.Duration(listed+owners.reads) / objectsPerInterval
	s.keepUntil = time.Now().Add(c.timing.ProbeInterval + extra)
	unresolved := slices.ContainsFunc(s.candidates, func(o candidate) bool { return o.unresolved != nil })
	if err == nil && !unresolved {
		s.watch = c.watch(of.path("", "")+"?fieldSelector="+url.QueryEscape(of.fieldSelector), version)
	}
	c.scans[of] = s
	return s
}

// scannedAt returns the latest time, up to now, for which all scans are known to be accurate.
func (c *cache) scannedAt(now time.Time) time.Time {
	for _, s := range c.scans {
		if s.outdated() && s.startedAt.Before(now) {
			now = s.startedAt
		}
	}
	return now
}

// untilRescan returns the time until the first outdated scan may be repeated, or 0 if none is outdated.
func (c *cache) untilRescan() time.Duration {
	var delays []time.Duration
	for _, s := range c.scans {
		if s.outdated() {
			delays = append(delays, max(time.Until(s.keepUntil), c.timing.FastProbeInterval))
		}
	}
	if len(delays) == 0 {
		return 0
	}
	return slices.Min(delays)
}

type ownerReference struct {
	APIVersion, Kind, Name, UID string
	Controller                  bool
}

func (r ownerReference) ref(namespace string) addon.Ref {
	return addon.Ref{APIVersion: clip(r.APIVersion), Kind: clip(r.Kind), Namespace: clip(namespace), Name: clip(r.Name)}
}

// mayBeOperand is false for static pods, and for the pods and ReplicaSets that the status of a workload covers.
func mayBeOperand(of collection, o *liveObject) bool {
	var coveredBy []string
	switch of.kind {
	case "Pod":
		coveredBy = []string{addon.KindReplicaSet, addon.KindStatefulSet, addon.KindDaemonSet, "Node"}
	case "ReplicaSet":
		coveredBy = []string{addon.KindDeployment}
	}
	for _, owner := range o.Metadata.OwnerReferences {
		if owner.Controller && owner.ref("").Is(coveredBy...) {
			return false
		}
	}
	return len(o.owners()) > 0 || o.Metadata.Labels.RequiredBy != ""
}

func newCandidate(ctx context.Context, owners *ownerReader, of collection, o *liveObject) candidate {
	ref := addon.Ref{APIVersion: of.apiVersion, Kind: of.kind, Namespace: clip(o.Metadata.Namespace), Name: clip(o.Metadata.Name)}
	ancestors, err := owners.ancestors(ctx, o)
	c := candidate{
		located:    located{Ref: ref, path: of.path(ref.Namespace, ref.Name), live: observe(ref, o)},
		requiredBy: clip(o.Metadata.Labels.RequiredBy),
		ancestors:  ancestors,
	}
	if c.live.problem != "" {
		c.unresolved = err
	}
	return c
}

// ownerReader follows owner references during one scan.
type ownerReader struct {
	*kube
	// owners holds the direct owners of each object that has been read.
	owners map[addon.Ref][]addon.Ref
	// kinds holds the discovered resources. A kind that is not served has nil.
	kinds map[addon.Ref]*resource
	// failures holds the first error for each kind. A broken conversion webhook would delay every further request.
	failures map[addon.Ref]error
	reads    int
}

func newOwnerReader(k *kube) *ownerReader {
	return &ownerReader{kube: k, owners: map[addon.Ref][]addon.Ref{}, kinds: map[addon.Ref]*resource{}, failures: map[addon.Ref]error{}}
}

// ancestors returns the direct and indirect owners of o. After an error, it returns those that it has found.
func (r *ownerReader) ancestors(ctx context.Context, o *liveObject) (found []addon.Ref, problem error) {
	found = o.owners()
	for i := 0; i < len(found); i++ {
		owners, err := r.ownersOf(ctx, found[i])
		if err != nil {
			problem = err
		}
		for _, owner := range owners {
			if slices.Contains(found, owner) {
				continue // References can form a cycle.
			}
			if len(found) == maxAncestors {
				return found, fmt.Errorf("it has more than %d direct and indirect owners", maxAncestors)
			}
			found = append(found, owner)
		}
	}
	return found, problem
}

func (r *ownerReader) ownersOf(ctx context.Context, ref addon.Ref) ([]addon.Ref, error) {
	if owners, known := r.owners[ref]; known {
		return owners, nil
	}
	kind := addon.Ref{APIVersion: ref.APIVersion, Kind: ref.Kind}
	if err := r.failures[kind]; err != nil {
		return nil, err
	}
	r.reads++
	var object liveObject
	err := r.read(ctx, kind, ref, &object)
	malformed := kubeprobe.Code(err) == http.StatusBadRequest // Such a reference leads nowhere.
	if err != nil && !malformed {
		r.failures[kind] = errors.New(shorten(fmt.Sprintf("read owners of kind %s: %v", ref.Kind, err)))
		return nil, r.failures[kind]
	}
	r.owners[ref] = object.owners()
	return r.owners[ref], nil
}

// read leaves out alone if the object does not exist.
func (r *ownerReader) read(ctx context.Context, kind, ref addon.Ref, out *liveObject) error {
	if _, known := r.kinds[kind]; !known {
		served, err := r.resolve(ctx, kind)
		if err != nil {
			return err
		}
		r.kinds[kind] = served
	}
	if r.kinds[kind] == nil {
		return nil
	}
	return ignoreNotFound(r.get(ctx, r.kinds[kind].path(ref), out))
}
