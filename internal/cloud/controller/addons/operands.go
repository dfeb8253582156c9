package addons

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
)

// errSettling is the only problem of an add-on that has passed all checks, but too recently.
var errSettling = errors.New("waiting in case an operator creates more workloads")

var roleBindings = []string{"RoleBinding.rbac.authorization.k8s.io", "ClusterRoleBinding.rbac.authorization.k8s.io"}

// involvesOperator reports whether r may be an operator, or be served by one. An operator needs a role
// in order to create workloads. The built-in add-ons have roles for other purposes.
func (p *pass) involvesOperator(r *release) bool {
	return r.hasCustomResources() || (p.inSpec[r.name] && r.has(roleBindings...))
}

// operatorNamespaces returns the namespaces in which r runs an operator, unless all clusters have them.
// Operators such as Longhorn create workloads there that no owner reference ties to them.
func operatorNamespaces(r *release) map[string]bool {
	if !r.has(addon.KindCRD) || !r.has(roleBindings...) {
		return nil
	}
	namespaces := map[string]bool{}
	for _, e := range r.Entries {
		shared := e.Namespace == "default" || e.Namespace == "kube-system"
		if !shared && e.Is(addon.KindDeployment, addon.KindStatefulSet, addon.KindDaemonSet) {
			namespaces[e.Namespace] = true
		}
	}
	return namespaces
}

// checkOperands returns an error unless the operands of r are healthy. Those are the workloads and pods that
// an operator has created for it. The health of an operator says nothing about them, and a custom resource
// reports on them late, if at all.
func (p *pass) checkOperands(ctx context.Context, r *release) error {
	if !p.inSpec[r.name] && !p.involvesOperator(r) {
		return nil // Most tenants have only such built-in add-ons, and need no scans.
	}
	operands, err := p.findOperands(ctx, r)
	if err != nil {
		return err
	}
	var members []member
	for _, o := range operands {
		// Some operators rewrite their workloads at each reconcile. The scan that this causes can precede the new status.
		if p.confirmed[r.name] && o.live.onlyUnobserved {
			continue
		}
		if err := p.checkHealth(ctx, o.member); err != nil {
			return fmt.Errorf("%w; it counts because %s", err, o.reason)
		}
		members = append(members, o.member)
	}
	if p.confirmed[r.name] {
		return nil
	}
	if err := p.confirm(ctx, members); err != nil {
		return err
	}
	if !p.involvesOperator(r) {
		return nil
	}
	if err := p.confirmAllPods(ctx); err != nil {
		return fmt.Errorf("check the pods that it may rely on: %w", err)
	}
	return nil
}

// operand is a workload or pod that counts toward the health of an add-on which has not applied it.
type operand struct {
	member
	// reason says why it counts.
	reason string
}

// findOperands returns the operands of r, which must have claimed its objects.
func (p *pass) findOperands(ctx context.Context, r *release) (operands []operand, _ error) {
	scope := operandScope{addon: r.name, owners: p.owners, obsolete: map[objectKey]bool{}, namespaces: operatorNamespaces(r)}
	for _, ref := range r.Obsolete {
		o, err := p.locate(ctx, ref)
		if err != nil {
			return nil, err
		}
		scope.obsolete[keyOf(o.Ref)] = true
	}
	for _, of := range operandCollections {
		s := p.scan(ctx, of)
		if s.err != nil {
			return nil, fmt.Errorf("find its workloads: %w", s.err)
		}
		for _, c := range s.candidates {
			reason := scope.reasonToCount(c)
			if reason != "" {
				operands = append(operands, operand{located: c.located, reason: reason})
			}
		}
	}
	return operands, nil
}

// operandScope decides which workloads are operands of an add-on.
type operandScope struct {
	addon string
	// owners holds the desired objects of all add-ons, and obsolete those that this add-on has dropped.
	owners   map[objectKey]owner
	obsolete map[objectKey]bool
	// namespaces is the result of operatorNamespaces.
	namespaces map[string]bool
}

// reasonToCount returns why c is an operand, or "".
func (s operandScope) reasonToCount(c candidate) string {
	owner := slices.IndexFunc(c.ancestors, func(ref addon.Ref) bool {
		return s.owners[keyOf(ref)].addon == s.addon || s.owners[clusterScopedKey(ref)].addon == s.addon
	})
	ownerIsObsolete := slices.ContainsFunc(c.ancestors, func(ref addon.Ref) bool {
		return s.obsolete[keyOf(ref)] || s.obsolete[clusterScopedKey(ref)]
	})
	abandonedPod := c.live.ended && len(c.ancestors) == 0
	switch {
	case c.requiredBy == cloudv1.RequiredByNone:
		return ""
	case owner >= 0:
		return c.ancestors[owner].Kind + " " + c.ancestors[owner].Name + " owns it"
	case ownerIsObsolete:
		return "" // That owner is only deleted once the add-on is healthy.
	case c.requiredBy == s.addon:
		return "it or an owner has the label " + cloudv1.LabelRequiredBy
	case s.namespaces[c.Namespace] && !c.applied && !abandonedPod:
		return "it is in the operator's namespace"
	case c.unresolved != nil:
		return "the add-on may own it: " + c.unresolved.Error()
	}
	return ""
}

// checkSettled returns errSettling if an operator may not have reacted to r by the time observedAt. Any add-on
// may be the operator of another, so new custom resources also wait for the add-ons that are being installed.
func (p *pass) checkSettled(r *release, observedAt time.Time) error {
	steady := func(name string) bool {
		since, healthy := p.healthySince[name]
		return healthy && observedAt.Sub(since) >= p.timing.ProbeInterval
	}
	if !steady(r.name) {
		return errSettling
	}
	if r.WasHealthy || !r.hasCustomResources() {
		return nil
	}
	for _, name := range slices.Sorted(maps.Keys(p.releases)) {
		other := p.releases[name]
		installing := !other.WasHealthy && !other.removing() && observedAt.Sub(other.StartedAt) < progressDeadline
		if installing && !steady(name) {
			return fmt.Errorf("%w; add-on %s may be one", errSettling, name)
		}
	}
	return nil
}
