package server

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/loadbalancers"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type (
	balancerDefinition = resource.Definition[atlasv1.LoadBalancerSpec, atlasv1.LoadBalancerStatus]
	balancerChange     = resource.Change[atlasv1.LoadBalancerSpec, atlasv1.LoadBalancerStatus]
)

const kubernetesPort = 6443

// controlPlaneLabels returns the labels that a tenant's control-plane VMs share with the load balancer of its API.
func controlPlaneLabels(t *cloud.Tenant) labels.Set {
	return labels.Set{atlasv1.LabelOwner: t.UID, cloudv1.LabelRole: string(cloudv1.RoleControlPlane)}
}

// balancersWith returns the load balancers that have the given labels and are not being deleted.
func balancersWith(r store.Reader, set labels.Set) ([]*atlas.LoadBalancer, error) {
	list, _, err := atlas.LoadBalancers.List(r, store.Query{Selector: set.AsSelector()})
	if err != nil {
		return nil, fmt.Errorf("list load balancers: %w", err)
	}
	return slices.DeleteFunc(list, (*atlas.LoadBalancer).Deleting), nil
}

func (tenantRegion) Balancer(r store.Reader, t *cloud.Tenant) (cluster.Balancer, error) {
	list, err := balancersWith(r, controlPlaneLabels(t))
	if len(list) == 0 {
		return cluster.Balancer{}, err
	}
	return cluster.Balancer{Name: list[0].Name, Address: list[0].Spec.Address.String()}, nil
}

func (tenantRegion) CreateBalancer(tx store.Tx, t *cloud.Tenant, request cluster.BalancerRequest) (cluster.Balancer, error) {
	name := fmt.Sprintf("%.50s-api", t.Name)
	namesake, err := atlas.Lookup(tx, atlas.LoadBalancers, name)
	if err != nil {
		return cluster.Balancer{}, fmt.Errorf("read load balancer %s: %w", name, err)
	}
	if namesake != nil {
		name += "-" + t.UID[len(t.UID)-8:]
	}
	address, _ := netip.ParseAddr(request.Address) // The zero value selects any.
	lb := &atlas.LoadBalancer{
		Metadata: store.Metadata{Name: name, Labels: labels.Merge(controlPlaneLabels(t), labels.Set{cloudv1.LabelTenant: t.Name})},
		Spec: atlasv1.LoadBalancerSpec{
			AddressPool: request.AddressPool, Address: address, HostSelector: request.HostSelector,
			Network: cloud.VMNetwork(t.UID), Selector: controlPlaneLabels(t).String(),
			Ports: []atlasv1.LoadBalancerPort{{Port: kubernetesPort}},
		},
	}
	err = loadbalancers.Create(tx, lb)
	if problem, ok := errors.AsType[*rest.Problem](err); ok {
		err = cloud.Refusedf("%s", problem.Message)
	}
	return cluster.Balancer{Name: name, Address: lb.Spec.Address.String()}, err
}

func (tenantRegion) DeleteBalancers(tx store.Tx, t *cloud.Tenant) error {
	list, err := balancersWith(tx, labels.Set{atlasv1.LabelOwner: t.UID})
	if err != nil {
		return err
	}
	for _, lb := range list {
		if err := loadbalancers.Delete(tx, lb.Name); err != nil {
			return err
		}
	}
	return nil
}

// ownedBalancers keeps users from changing or deleting a tenant's load balancers, and lists them among the
// consequences of deleting the tenant.
func ownedBalancers(d *balancerDefinition) *balancerDefinition {
	validate := d.Validate
	d.Validate = func(c *balancerChange) (field.ErrorList, error) {
		if errs, err := checkBalancerWrite(c.Tx, c.Old, c.New); err != nil || len(errs) > 0 {
			return errs, err
		}
		return validate(c)
	}
	d.BeforeDelete = func(_ context.Context, c *balancerChange) error {
		tenant, err := owningTenant(c.Tx, c.Old.Labels[atlasv1.LabelOwner])
		if tenant == nil || c.Old.Deleting() {
			return err
		}
		return balancerConflict(tenant, c.Old)
	}
	d.Cascade = owned[atlasv1.LoadBalancerSpec, atlasv1.LoadBalancerStatus]{
		kind:    atlas.LoadBalancers,
		address: func(lb *atlas.LoadBalancer) netip.Addr { return lb.Spec.Address },
		deletion: func(lb *atlas.LoadBalancer) meta.Consequence {
			return meta.Consequence{Effect: meta.EffectDelete, Kind: d.Kind, Name: lb.Name, Message: d.Loss}
		},
	}.cascade
	return d
}

// checkBalancerWrite lets a user change only the annotations and the host selector of a tenant's load balancer,
// or take one from the tenant that is not its endpoint. old is nil for a new load balancer.
func checkBalancerWrite(r store.Reader, old, lb *atlas.LoadBalancer) (field.ErrorList, error) {
	owner := lb.Labels[atlasv1.LabelOwner]
	if old == nil || old.Labels[atlasv1.LabelOwner] != owner {
		// Otherwise a copy of the endpoint's manifest could take its place.
		tenant, err := owningTenant(r, owner)
		if tenant != nil {
			path := field.NewPath("metadata", "labels").Key(atlasv1.LabelOwner)
			return field.ErrorList{field.Forbidden(path, fmt.Sprintf("only the server creates load balancers for tenant %q", tenant.Name))}, nil
		}
		if err != nil || old == nil {
			return nil, err
		}
	}
	tenant, err := owningTenant(r, old.Labels[atlasv1.LabelOwner])
	if tenant == nil {
		return nil, err
	}
	spec := lb.Spec
	spec.HostSelector = old.Spec.HostSelector
	released := owner == "" && !isEndpointOf(tenant, old)
	if resource.EqualJSON(spec, old.Spec) && (released || labels.Equals(old.Labels, lb.Labels)) {
		return nil, nil
	}
	return nil, balancerConflict(tenant, old)
}

func isEndpointOf(t *cloud.Tenant, lb *atlas.LoadBalancer) bool {
	return cloud.EndpointOf(t) == cloud.EndpointAt(lb.Spec.Address.String())
}

func balancerConflict(t *cloud.Tenant, lb *atlas.LoadBalancer) error {
	remedy := "change or delete its Service instead"
	switch {
	case isEndpointOf(t, lb):
		remedy = "it is the endpoint of the Kubernetes API, and is deleted with the tenant"
	case lb.Labels[cloudv1.LabelRole] == string(cloudv1.RoleControlPlane):
		remedy = "if the tenant's endpoint no longer leads to it, first remove its label " + atlasv1.LabelOwner
	}
	return rest.Conflict("LoadBalancer %s belongs to tenant %q; %s", lb.Name, t.Name, remedy)
}
