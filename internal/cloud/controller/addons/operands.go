package addons

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"freehold.dev/freehold/internal/cloud/addon"
)

// errSettling is the only problem of an add-on that has passed all checks, but too recently.
var errSettling = errors.New("waiting in case an operator creates more workloads")

// involvesOperator reports whether r may be an operator, or be served by one. An operator needs a role
// in order to create workloads. The built-in add-ons have roles for other purposes.
func (p *pass) involvesOperator(r *release) bool {
	bindsRole := slices.ContainsFunc(r.Entries, func(e addon.Entry) bool {
		return e.Is("RoleBinding.rbac.authorization.k8s.io", "ClusterRoleBinding.rbac.authorization.k8s.io")
	})
	return r.hasCustomResources() || (bindsRole && !p.builtinAddons[r.name])
}

// checkOperands returns an error unless the operands of r are healthy. Those are the workloads and pods that
// its objects own, and those that a user has labeled as required by it. The health of an operator says nothing
// about them, and a custom resource reports on them late, if at all.
func (p *pass) checkOperands(ctx context.Context, r *release) error {
	if p.builtinAddons[r.name] {
		return nil // They have no operands, so most tenants need no scans.
	}
	operands, err := p.findOperands(ctx, r.name)
	if err != nil {
		return err
	}
	if err := p.checkHealth(ctx, operands...); err != nil {
		return err
	}
	if p.confirmed[r.name] {
		return nil
	}
	if err := p.confirm(ctx, operands); err != nil {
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

// findOperands returns the operands of an add-on that has claimed its objects.
func (p *pass) findOperands(ctx context.Context, name string) (operands []member, _ error) {
	isMember := func(ref addon.Ref) bool {
		clusterScoped := objectKey{kind: keyOf(ref).kind, name: ref.Name}
		return p.owners[keyOf(ref)].addon == name || p.owners[clusterScoped].addon == name
	}
	for _, of := range operandCollections {
		s := p.scan(ctx, of)
		if s.err != nil {
			return nil, fmt.Errorf("find the workloads that it owns: %w", s.err)
		}
		for _, c := range s.candidates {
			switch {
			case c.requiredBy == name || slices.ContainsFunc(c.ancestors, isMember):
				operands = append(operands, member{located: c.located})
			case c.unresolved != nil:
				return nil, fmt.Errorf("cannot tell whether it owns %s, which is not healthy: %w", c.Ref, c.unresolved)
			}
		}
	}
	return operands, nil
}

// checkSettled returns errSettling if an operator may not have reacted to r by the time observedAt. Any add-on
// may be the operator of another, so new custom resources also wait for the add-ons that are being installed.
func (p *pass) checkSettled(r *release, observedAt time.Time) error {
	settled := func(name string) bool {
		since, healthy := p.healthySince[name]
		return healthy && observedAt.Sub(since) >= p.timing.ProbeInterval
	}
	if !settled(r.name) {
		return errSettling
	}
	if r.WasHealthy || !r.hasCustomResources() {
		return nil
	}
	for _, name := range slices.Sorted(maps.Keys(p.releases)) {
		other := p.releases[name]
		installing := !other.WasHealthy && !other.removing() && observedAt.Sub(other.StartedAt) < progressDeadline
		if installing && !settled(name) {
			return fmt.Errorf("%w; add-on %s may be one", errSettling, name)
		}
	}
	return nil
}
