// Package loadbalancers defines the LoadBalancer kind. Its controller chooses the hosts and the VMs of each load
// balancer. The hosts check the VMs, and decide among themselves which one answers for the address.
package loadbalancers

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

const kind = atlas.LoadBalancerKind

type change = resource.Change[atlasv1.LoadBalancerSpec, atlasv1.LoadBalancerStatus]

// Definition defines the LoadBalancer kind.
func Definition() *resource.Definition[atlasv1.LoadBalancerSpec, atlasv1.LoadBalancerStatus] {
	return &resource.Definition[atlasv1.LoadBalancerSpec, atlasv1.LoadBalancerStatus]{
		Info: &resource.Info{
			Kind: kind, Singular: "load-balancer", Plural: "load-balancers", ShortNames: []string{"lb"},
			Description: "A load balancer is an address on the LAN that forwards connections to healthy VMs.",
			Loss:        "its address stops serving and returns to the pool",
			Storage:     atlas.LoadBalancers.Kind, Finalizers: []string{atlasv1.Finalizer},
			Verbs:     []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate, meta.VerbUpdate, meta.VerbPatch, meta.VerbDelete},
			Manifests: meta.ManifestRules{Exported: true, Order: -3, OwnerLabel: atlasv1.LabelOwner},
			Health: summary.Rules{
				reasonNoHost: meta.HealthFailing, reasonHostError: meta.HealthFailing, reasonHostUnreachable: meta.HealthFailing,
				atlasv1.ReasonAddressInUse: meta.HealthFailing, atlasv1.ReasonNoHealthyBackend: meta.HealthWarning, reasonDiffers: meta.HealthWarning,
			},
			Columns: []meta.Column{
				{Name: "READY", JSONPath: `{.status.conditions[?(@.type=="Ready")].status}`, Default: "False"},
				{Name: "ADDRESS", JSONPath: "{.spec.address}"},
				{Name: "PORTS", JSONPath: "{.spec.ports[*].port}"},
				{Name: "HOST", JSONPath: "{.status.host}"},
				{Name: "SELECTOR", JSONPath: "{.spec.selector}", Wide: true},
				{Name: "MESSAGE", JSONPath: `{.status.conditions[?(@.type=="Ready")].message}`},
			},
		},
		Default: func(_ context.Context, c *change) error {
			setDefaults(c.New, c.Old)
			return nil
		},
		Validate: func(c *change) (field.ErrorList, error) { return admit(c.Tx, c.New, c.Old) },
	}
}

// setDefaults completes lb. Omitted fields keep the values that the server chose for old, which may be nil,
// so the same manifest can be applied again.
func setDefaults(lb, old *atlas.LoadBalancer) {
	spec := &lb.Spec
	if old != nil {
		spec.AddressPool = cmp.Or(spec.AddressPool, old.Spec.AddressPool)
		spec.Address = cmp.Or(spec.Address, old.Spec.Address)
		spec.Network = cmp.Or(spec.Network, old.Spec.Network)
	}
	spec.Network = cmp.Or(spec.Network, atlasv1.DefaultNetwork)
}

// admit validates lb and, if old is nil, assigns its address.
func admit(tx store.Tx, lb, old *atlas.LoadBalancer) (field.ErrorList, error) {
	errs := Validate(lb.Spec)
	if old != nil {
		return append(errs, validateChange(lb.Spec, old.Spec)...), nil
	}
	if len(errs) > 0 {
		return errs, nil
	}
	return addresses.AssignBalancer(tx, lb)
}

// Create stores a new load balancer on behalf of another controller, and sets its address. It returns a
// [*rest.Problem] if lb is invalid or gets no address. After any error, the caller must discard the transaction.
func Create(tx store.Tx, lb *atlas.LoadBalancer) error {
	setDefaults(lb, nil)
	errs, err := admit(tx, lb, nil)
	if err != nil {
		return err
	}
	if len(errs) > 0 {
		return rest.Conflict("%s", errs.ToAggregate())
	}
	lb.Finalizers = []string{atlasv1.Finalizer}
	return atlas.LoadBalancers.Create(tx, lb)
}

// IsOccupied reports whether no host can take the address of lb, because another machine has it.
func IsOccupied(lb *atlas.LoadBalancer) bool {
	return lb.Status.Host == "" && len(lb.Status.Instances) > 0 && atlas.ReadyCondition(lb.Status.Readiness).Reason == atlasv1.ReasonAddressInUse
}

// DeleteOccupied deletes a load balancer for which [IsOccupied] holds, provided that its pool can skip the address from now on.
func DeleteOccupied(tx store.Tx, lb *atlas.LoadBalancer) error {
	skipped, err := addresses.SkipBalancerAddress(tx, lb, lb.Status.Instances[0].Host, fmt.Sprintf("another machine has %s", lb.Spec.Address))
	if err != nil {
		return fmt.Errorf("record the conflict of %s: %w", lb.Spec.Address, err)
	}
	if !skipped {
		return nil
	}
	return Delete(tx, lb.Name)
}

// Delete begins to delete the named load balancer, if it exists. It remains until its hosts have dropped it.
func Delete(tx store.Tx, name string) error {
	if _, err := tx.Delete(atlas.LoadBalancers.Kind.Name, name, 0); err != nil && !errors.Is(err, store.ErrNotFound) {
		return fmt.Errorf("delete load balancer %s: %w", name, err)
	}
	return nil
}
