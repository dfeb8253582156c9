package addons

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/api/validate/content"
	"k8s.io/apimachinery/pkg/runtime/schema"

	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
)

const (
	// maxAncestors limits the direct and indirect owners of one workload.
	maxAncestors = 8
	// ownerTimeout limits the requests for one owner, and ownersTimeout those for all owners in a scan.
	// The API of an owner may depend on a webhook that is down.
	ownerTimeout  = 3 * time.Second
	ownersTimeout = 15 * time.Second
)

type ownerReference struct {
	APIVersion, Kind, Name, UID string
	Controller                  bool
}

// valid is false if r cannot name an object. Kubernetes accepts a name such as "web/proxy", with which
// any user could direct the server's requests to a subresource.
func (r ownerReference) valid() bool {
	const maxBytes = 512
	api, err := schema.ParseGroupVersion(r.APIVersion)
	if err != nil || r.Name == "" || len(r.APIVersion)+len(r.Kind)+len(r.Name) > maxBytes {
		return false
	}
	return !slices.ContainsFunc([]string{api.Group, api.Version, r.Name}, func(segment string) bool {
		return len(content.IsPathSegmentName(segment)) > 0
	})
}

// lineage is what ties an object to an add-on.
type lineage struct {
	// ancestors are its owners, nearest first. A cluster-scoped one can have the namespace of its dependent.
	ancestors []addon.Ref
	// requiredBy is the value of LabelRequiredBy on the object, or else on the nearest ancestor that has it.
	requiredBy string
}

// lineageOf returns the lineage of o as far as o itself shows it.
func lineageOf(o *liveObject) lineage {
	l := lineage{requiredBy: clip(cmp.Or(o.Metadata.Labels.RequiredBy, o.Spec.Template.Metadata.Labels.RequiredBy))}
	namespace := clip(o.Metadata.Namespace)
	for _, owner := range o.Metadata.OwnerReferences {
		if owner.valid() {
			l.ancestors = append(l.ancestors, addon.Ref{APIVersion: owner.APIVersion, Kind: owner.Kind, Namespace: namespace, Name: owner.Name})
		}
	}
	return l
}

// resolveLineages extends the lineages of candidates to their indirect owners, and returns how many owners it has read.
func resolveLineages(ctx context.Context, client *kubeprobe.Client, candidates []candidate) (reads int) {
	ctx, cancel := context.WithTimeout(ctx, ownersTimeout)
	defer cancel()
	reader := &ownerReader{client: client, known: map[addon.Ref]lineage{}, kinds: map[addon.Ref]*ownerKind{}}
	var unhealthy, healthy []*candidate
	for i, c := range candidates {
		if c.live.problem != "" {
			unhealthy = append(unhealthy, &candidates[i])
		} else {
			healthy = append(healthy, &candidates[i])
		}
	}
	// The time may not suffice for all of them.
	for _, c := range slices.Concat(unhealthy, healthy) {
		c.lineage, c.unresolved = reader.extend(ctx, c.lineage)
	}
	return len(reader.known)
}

// ownerReader follows owner references during one scan.
type ownerReader struct {
	client *kubeprobe.Client
	// known holds the result of lineageOf for each owner that has been read.
	known map[addon.Ref]lineage
	kinds map[addon.Ref]*ownerKind
}

// ownerKind is a kind that an [ownerReader] has discovered.
type ownerKind struct {
	apiVersion string
	// resource is nil if the kind is not served.
	resource *resource
	// err is the first error in reading an owner of this kind. It ends all further attempts.
	err error
}

// extend adds the indirect owners to l. After an error, it returns those that it has found.
func (r *ownerReader) extend(ctx context.Context, l lineage) (_ lineage, problem error) {
	for i := 0; i < len(l.ancestors); i++ {
		next, err := r.read(ctx, l.ancestors[i])
		problem = cmp.Or(problem, err)
		l.requiredBy = cmp.Or(l.requiredBy, next.requiredBy)
		for _, owner := range next.ancestors {
			if slices.Contains(l.ancestors, owner) {
				continue // References can form a cycle.
			}
			if len(l.ancestors) == maxAncestors {
				return l, fmt.Errorf("it has more than %d direct and indirect owners", maxAncestors)
			}
			l.ancestors = append(l.ancestors, owner)
		}
	}
	return l, problem
}

// read returns the lineage that an owner shows. It is empty if the owner does not exist.
func (r *ownerReader) read(ctx context.Context, ref addon.Ref) (lineage, error) {
	if l, ok := r.known[ref]; ok {
		return l, nil
	}
	if ctx.Err() != nil || len(r.known)+len(r.kinds) >= maxItems {
		return lineage{}, errors.New("the cluster's workloads have too many owners, or reading them takes too long")
	}
	ctx, cancel := context.WithTimeout(ctx, ownerTimeout)
	defer cancel()
	k := &kube{client: r.client} // A timeout must not mark the connection of the pass as broken.
	key := addon.Ref{APIVersion: ref.APIVersion, Kind: ref.Kind}
	if r.kinds[key] == nil {
		r.kinds[key] = k.discoverOwnerKind(ctx, key)
	}
	kind := r.kinds[key]
	var owner liveObject
	if kind.err == nil && kind.resource != nil {
		served := ref
		served.APIVersion = kind.apiVersion
		kind.err = ignoreNotFound(k.get(ctx, kind.resource.path(served), &owner))
	}
	if kind.err != nil {
		kind.err = errors.New(shorten(kind.err.Error())) // Scans retain it.
		return lineage{}, fmt.Errorf("read owners of kind %s: %w", ref.Kind, kind.err)
	}
	r.known[ref] = lineageOf(&owner)
	return r.known[ref], nil
}

// discoverOwnerKind falls back to the group's preferred version, because references outlive the versions of an API.
func (k *kube) discoverOwnerKind(ctx context.Context, kind addon.Ref) *ownerKind {
	served, err := k.resolve(ctx, kind)
	if served != nil || err != nil || !kind.IsCustom() {
		return &ownerKind{apiVersion: kind.APIVersion, resource: served, err: err}
	}
	var group struct{ PreferredVersion struct{ GroupVersion string } }
	err = k.get(ctx, "/apis/"+url.PathEscape(kind.GroupVersionKind().Group), &group)
	if err != nil {
		return &ownerKind{err: ignoreNotFound(err)}
	}
	kind.APIVersion = clip(group.PreferredVersion.GroupVersion)
	served, err = k.resolve(ctx, kind)
	return &ownerKind{apiVersion: kind.APIVersion, resource: served, err: err}
}
