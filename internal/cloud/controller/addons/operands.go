package addons

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"time"

	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
)

// objectsPerInterval is how many listed objects lengthen the pause between scans by one probe interval.
const objectsPerInterval = 1000

// errSettling is the only problem of an add-on that has passed all checks, but too recently.
var errSettling = errors.New("waiting for operators to act on the add-ons' custom resources")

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

type ownerReference struct{ APIVersion, Kind, Name, UID string }

// checkOperands returns an error unless the operands of an add-on are healthy. Those are the workloads and pods
// that its custom resources own. Many custom resources report no health, and the others report it late.
// Operands have no label by which they could be watched, so those of a confirmed add-on are scanned periodically.
func (p *pass) checkOperands(ctx context.Context, members []member, confirmed bool) error {
	if confirmed && !p.scanDue {
		return nil
	}
	operands, err := p.findOperands(ctx, members)
	if err != nil {
		return fmt.Errorf("find the workloads of its custom resources: %w", err)
	}
	if err := p.checkHealth(ctx, operands...); err != nil {
		return err
	}
	if confirmed {
		return nil
	}
	if err := p.confirm(ctx, operands); err != nil {
		return err
	}
	for _, namespace := range operandNamespaces(members) {
		if err := p.confirmNamespace(ctx, namespace); err != nil {
			return fmt.Errorf("check the pods that its custom resources may rely on: %w", err)
		}
	}
	return nil
}

// scheduleScan sets when the operands of confirmed add-ons are checked again. Call it at the end of p.
func (p *pass) scheduleScan() {
	switch {
	case p.settling:
		p.nextScan = time.Time{} // Operators may be creating the operands of any add-on.
	case p.scanDue:
		extra := p.timing.ProbeInterval * time.Duration(p.listed) / objectsPerInterval
		p.nextScan = time.Now().Add(p.timing.ProbeInterval + extra)
	}
}

// checkSettled returns errSettling while an operator may not have reacted to r by now. Any add-on may be
// the operator of another, so new custom resources also wait for the add-ons that are being installed.
func (p *pass) checkSettled(r *release, now time.Time) error {
	settled := func(name string) bool {
		since, healthy := p.healthySince[name]
		return healthy && now.Sub(since) >= p.timing.ProbeInterval
	}
	if !settled(r.name) {
		return errSettling
	}
	if r.WasHealthy || !r.hasCustomResources() {
		return nil
	}
	for _, name := range slices.Sorted(maps.Keys(p.releases)) {
		other := p.releases[name]
		installing := !other.WasHealthy && !other.removing() && now.Sub(other.StartedAt) < progressDeadline
		if installing && !settled(name) {
			return fmt.Errorf("%w; add-on %s may be one", errSettling, name)
		}
	}
	return nil
}

// operandNamespaces returns where the custom resources among members can own objects. The empty
// namespace stands for all.
func operandNamespaces(members []member) (namespaces []string) {
	for _, m := range members {
		if m.IsCustom() && !slices.Contains(namespaces, m.Namespace) {
			namespaces = append(namespaces, m.Namespace)
		}
	}
	if slices.Contains(namespaces, "") {
		return []string{""}
	}
	return namespaces
}

// findOperands returns the operands of the custom resources among members.
func (p *pass) findOperands(ctx context.Context, members []member) ([]member, error) {
	search := &operandSearch{kube: p.kube, owned: map[string]bool{}, groups: map[string]bool{}}
	for _, m := range members {
		if m.IsCustom() {
			search.owned[m.live.uid] = true
			search.groups[m.GroupVersionKind().Group] = true
		}
	}
	for _, namespace := range operandNamespaces(members) {
		for _, c := range operandCollections {
			err := listPages(ctx, p.kube, c, namespace, func(page []liveObject) error {
				p.listed += len(page)
				return search.collect(ctx, c, page)
			})
			if err != nil {
				return nil, err
			}
		}
	}
	return search.found, nil
}

// operandSearch follows owner references through custom resources.
type operandSearch struct {
	*kube
	// owned says for each known custom resource, by UID, whether it belongs to the add-on.
	owned map[string]bool
	// groups holds the API groups of the add-on's custom resources.
	groups map[string]bool
	found  []member
}

// collect adds the operands among objects to s.found.
func (s *operandSearch) collect(ctx context.Context, c collection, objects []liveObject) error {
	for _, o := range objects {
		ref := addon.Ref{APIVersion: c.apiVersion, Kind: c.kind, Namespace: clip(o.Metadata.Namespace), Name: clip(o.Metadata.Name)}
		owned, err := s.isOwned(ctx, ref.Namespace, &o)
		if err != nil {
			return fmt.Errorf("%s: %w", ref, err)
		}
		if !owned {
			continue
		}
		if len(s.found) == maxItems {
			return fmt.Errorf("they own more than %d workloads and pods", maxItems)
		}
		s.found = append(s.found, member{located: located{Ref: ref, path: c.path(ref.Namespace, ref.Name), live: observe(ref, &o)}})
	}
	return nil
}

// isOwned reports whether owner references lead from o to a custom resource of the add-on.
func (s *operandSearch) isOwned(ctx context.Context, namespace string, o *liveObject) (bool, error) {
	for _, owner := range o.Metadata.OwnerReferences {
		ref := addon.Ref{APIVersion: clip(owner.APIVersion), Kind: clip(owner.Kind), Namespace: namespace, Name: clip(owner.Name)}
		uid := clip(owner.UID)
		if s.owned[uid] {
			return true, nil
		}
		_, visited := s.owned[uid]
		if visited || !ref.IsCustom() {
			continue
		}
		if len(s.owned) > maxItems {
			return false, fmt.Errorf("the cluster's workloads have more than %d owners", maxItems)
		}
		s.owned[uid] = false // References can form a cycle.
		var object liveObject
		err := s.lookup(ctx, ref, &object)
		// Neither a malformed reference nor the broken API of an unrelated operator says anything about the add-on.
		malformed := kubeprobe.Code(err) == http.StatusBadRequest
		unrelated := kubeprobe.Code(err) >= http.StatusInternalServerError && !s.groups[ref.GroupVersionKind().Group]
		if err != nil && !malformed && !unrelated {
			return false, fmt.Errorf("read its owner %s: %w", ref, err)
		}
		owned, err := s.isOwned(ctx, namespace, &object)
		if err != nil {
			return false, err
		}
		s.owned[uid] = owned
		if owned {
			return true, nil
		}
	}
	return false, nil
}
