package addons

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"freehold.dev/freehold/internal/cloud/addon"
)

const (
	// maxOwnerDepth is how many owner references may lie between a workload and a custom resource.
	maxOwnerDepth = 5
	// scanCostFactor is the ratio between the pause after a periodic scan and its duration.
	scanCostFactor = 20
	// longRunning selects the pods that are not tasks.
	longRunning = "spec.restartPolicy=Always"
)

// operandKinds are the kinds in which operators run their pods.
var operandKinds = []struct {
	apiVersion    string
	resource      resource
	fieldSelector string
}{
	{"apps/v1", resource{Name: "deployments", Kind: "Deployment", Namespaced: true}, ""},
	{"apps/v1", resource{Name: "statefulsets", Kind: "StatefulSet", Namespaced: true}, ""},
	{"apps/v1", resource{Name: "daemonsets", Kind: "DaemonSet", Namespaced: true}, ""},
	{"v1", resource{Name: "pods", Kind: "Pod", Namespaced: true}, longRunning},
}

type ownerReference struct{ APIVersion, Kind, Name, UID string }

// checkOperands returns an error unless the operands of an add-on are healthy. Those are the workloads and pods
// that its custom resources own. Many custom resources report no health, and the others report it late.
// Operands have no label by which they could be watched, so they are scanned periodically.
func (p *pass) checkOperands(ctx context.Context, name string, members []member) error {
	if len(operandNamespaces(members)) == 0 {
		return nil
	}
	p.polls = true
	if p.confirmed[name] && !p.scanDue {
		return nil
	}
	started := time.Now()
	operands, err := p.findOperands(ctx, members)
	if err != nil {
		return fmt.Errorf("find the workloads of its custom resources: %w", err)
	}
	if p.scanDue {
		p.nextScan = p.nextScan.Add(min(scanCostFactor*time.Since(started), p.timing.Resync))
	}
	if err := p.checkHealth(ctx, operands...); err != nil || p.confirmed[name] {
		return err
	}
	if err := p.confirm(ctx, operands); err != nil {
		return err
	}
	for _, namespace := range operandNamespaces(members) {
		if err := p.confirmNamespace(ctx, namespace); err != nil {
			return err
		}
	}
	return nil
}

// awaitOperators returns an error while operators may not have reacted to an add-on that brings custom
// resources or their definitions. since is the time from which all of its objects have been healthy.
func (p *pass) awaitOperators(members []member, since time.Time) error {
	involvesOperator := slices.ContainsFunc(members, func(m member) bool { return m.IsCustom() || m.Is(addon.KindCRD) })
	if !involvesOperator || time.Since(since) >= p.timing.ProbeInterval {
		return nil
	}
	p.nextScan = time.Time{} // The operator may be creating the operands of another add-on.
	return errors.New("waiting for operators to act on custom resources")
}

// operandNamespaces returns where the custom resources among members can own objects. The empty
// namespace stands for all of them.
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
func (k *kube) findOperands(ctx context.Context, members []member) (operands []member, _ error) {
	graph := &ownerGraph{kube: k, owned: map[string]bool{}}
	for _, m := range members {
		if m.IsCustom() {
			graph.owned[m.live.uid] = true
		}
	}
	for _, namespace := range operandNamespaces(members) {
		for _, kind := range operandKinds {
			path := kind.resource.path(addon.Ref{APIVersion: kind.apiVersion, Namespace: namespace})
			err := listPages(ctx, k, path, kind.fieldSelector, func(page []liveObject) error {
				for _, o := range page {
					ref := addon.Ref{APIVersion: kind.apiVersion, Kind: kind.resource.Kind, Namespace: clip(o.Metadata.Namespace), Name: clip(o.Metadata.Name)}
					owned, err := graph.isOwned(ctx, ref.Namespace, &o, maxOwnerDepth)
					if err != nil {
						return fmt.Errorf("%s: %w", ref, err)
					}
					if owned {
						operands = append(operands, member{located: located{Ref: ref, path: kind.resource.path(ref), live: observe(ref, &o)}})
					}
				}
				if len(operands) > maxItems {
					return fmt.Errorf("there are more than %d", maxItems)
				}
				return nil
			})
			if err != nil {
				return nil, fmt.Errorf("list %s: %w", kind.resource.Name, err)
			}
		}
	}
	return operands, nil
}

// ownerGraph follows owner references through custom resources.
type ownerGraph struct {
	*kube
	// owned says for each known custom resource, by UID, whether it belongs to the add-on.
	owned map[string]bool
}

// isOwned reports whether at most depth references lead from o to a custom resource of the add-on.
func (g *ownerGraph) isOwned(ctx context.Context, namespace string, o *liveObject, depth int) (bool, error) {
	for _, owner := range o.Metadata.OwnerReferences {
		ref := addon.Ref{APIVersion: clip(owner.APIVersion), Kind: clip(owner.Kind), Namespace: namespace, Name: clip(owner.Name)}
		uid := clip(owner.UID)
		if _, known := g.owned[uid]; !known && ref.IsCustom() && depth > 1 {
			if len(g.owned) > maxItems {
				return false, fmt.Errorf("there are more than %d owners", maxItems)
			}
			object, err := g.read(ctx, ref)
			if err != nil {
				return false, fmt.Errorf("read its owner %s: %w", ref, err)
			}
			if g.owned[uid], err = g.isOwned(ctx, namespace, object, depth-1); err != nil {
				return false, err
			}
		}
		if g.owned[uid] {
			return true, nil
		}
	}
	return false, nil
}

// read returns an object, which is empty if it does not exist.
func (k *kube) read(ctx context.Context, ref addon.Ref) (*liveObject, error) {
	o := new(liveObject)
	r, err := k.resolve(ctx, ref)
	if r == nil {
		return o, err
	}
	return o, ignoreNotFound(k.get(ctx, r.path(ref), o))
}
