package addons

import (
	"context"
	"fmt"
	"net/url"
	"slices"
	"time"

	"freehold.dev/freehold/internal/cloud/addon"
)

// objectsPerInterval is how many objects lengthen the pause after a scan by one probe interval.
const objectsPerInterval = 1000

// collection is a built-in namespaced kind, or those of its objects that match a field selector.
type collection struct{ apiVersion, kind, plural, fieldSelector string }

// path returns the path of an object, or of all objects if name is empty. The empty namespace stands for all.
func (c collection) path(namespace, name string) string {
	r := resource{Name: c.plural, Namespaced: true}
	return r.path(addon.Ref{APIVersion: c.apiVersion, Namespace: namespace, Name: name})
}

// longRunningPods are the pods that are not tasks.
var longRunningPods = collection{apiVersion: "v1", kind: "Pod", plural: "pods", fieldSelector: "spec.restartPolicy=Always"}

var operandCollections = []collection{
	{apiVersion: "apps/v1", kind: "Deployment", plural: "deployments"},
	{apiVersion: "apps/v1", kind: "ReplicaSet", plural: "replicasets"},
	{apiVersion: "apps/v1", kind: "StatefulSet", plural: "statefulsets"},
	{apiVersion: "apps/v1", kind: "DaemonSet", plural: "daemonsets"},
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

// candidate is a workload, or a pod that no workload covers.
type candidate struct {
	located
	lineage
	// applied is true if it has the label of the objects that the server applies.
	applied bool
	// unresolved is why its lineage may be incomplete.
	unresolved error
}

// scan returns the cached scan of a collection, or makes one.
func (c *cache) scan(ctx context.Context, of collection) *scan {
	if cached, ok := c.scans[of]; ok {
		return cached
	}
	s := &scan{startedAt: time.Now()}
	room := maxItems
	for _, other := range c.scans {
		room -= len(other.candidates)
	}
	var candidates []candidate
	listed := 0
	version, err := listPages(ctx, c.kube, of, func(page []liveObject) error {
		listed += len(page)
		for _, o := range page {
			if !isCovered(of, &o) {
				candidates = append(candidates, newCandidate(of, &o))
			}
		}
		if len(candidates) > room {
			return fmt.Errorf("the cluster has more than %d workloads", maxItems)
		}
		return nil
	})
	s.err = err
	if err == nil {
		listed += resolveLineages(ctx, c.client, candidates)
		s.candidates = candidates
	}
	extra := c.timing.ProbeInterval * time.Duration(listed) / objectsPerInterval
	s.keepUntil = time.Now().Add(c.timing.ProbeInterval + extra)
	// The owners of an unhealthy workload decide which add-on it affects, and they are not watched.
	dependsOnOwners := slices.ContainsFunc(s.candidates, func(o candidate) bool { return o.live.problem != "" && len(o.ancestors) > 0 })
	if err == nil && !dependsOnOwners {
		s.watch = c.watch(of.path("", "")+"?fieldSelector="+url.QueryEscape(of.fieldSelector), version)
	}
	c.scans[of] = s
	return s
}

// accurateUntil returns the latest time, up to now, for which all scans are known to be accurate.
func (c *cache) accurateUntil(now time.Time) time.Time {
	earliest := now
	for _, s := range c.scans {
		if s.outdated() && s.startedAt.Before(earliest) {
			earliest = s.startedAt
		}
	}
	return earliest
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

// isCovered is true for static pods, and for the pods and ReplicaSets that the status of a workload covers.
func isCovered(of collection, o *liveObject) bool {
	var controllers []string
	switch of.kind {
	case "Pod":
		controllers = []string{addon.KindReplicaSet, addon.KindStatefulSet, addon.KindDaemonSet, "Node"}
	case "ReplicaSet":
		controllers = []string{addon.KindDeployment}
	}
	return slices.ContainsFunc(o.Metadata.OwnerReferences[:], func(owner ownerReference) bool {
		return owner.Controller && addon.Ref{APIVersion: owner.APIVersion, Kind: owner.Kind}.Is(controllers...)
	})
}

func newCandidate(of collection, o *liveObject) candidate {
	ref := addon.Ref{APIVersion: of.apiVersion, Kind: of.kind, Namespace: clip(o.Metadata.Namespace), Name: clip(o.Metadata.Name)}
	return candidate{
		Ref: ref, path: of.path(ref.Namespace, ref.Name), live: observe(ref, o),
		lineage: lineageOf(o),
		applied: o.Metadata.Labels.Addon != "",
	}
}
