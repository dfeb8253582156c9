package server

import (
	"context"
	"errors"
	"fmt"
	"net/netip"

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

const (
	kubernetesPort = 6443
	talosPort      = 50000
	trustdPort     = 50001
)

// controlPlaneLabels returns the labels that a tenant's control-plane VMs share with the load balancer of its API.
func controlPlaneLabels(t *cloud.Tenant) labels.Set {
	return labels.Set{atlasv1.LabelOwner: t.UID, cloudv1.LabelRole: string(cloudv1.RoleControlPlane)}
}

// balancersWith returns the load balancers that have the given labels.
func balancersWith(r store.Reader, set labels.Set) ([]*atlas.LoadBalancer, error) {
	list, _, err := atlas.LoadBalancers.List(r, store.Query{Selector: set.AsSelector()})
	if err != nil {
		return nil, fmt.Errorf("list load balancers: %w", err)
	}
	return list, nil
}

func (tenantRegion) Balancer(r store.Reader, t *cloud.Tenant) (cluster.Balancer, error) {
	list, err := balancersWith(r, controlPlaneLabels(t))
	if err != nil || len(list) == 0 {
		return cluster.Balancer{}, err
	}
	lb := list[0]
	ready := atlas.ReadyCondition(lb.Status.Readiness)
	return cluster.Balancer{
		Name: lb.Name, Address: lb.Spec.Address.String(), Created: lb.CreatedAt, Deleting: lb.Deleting(),
		Hosts: len(lb.Status.Instances), Claimed: lb.Status.Host != "", Occupied: loadbalancers.IsOccupied(lb),
		Ready: ready.Status == meta.ConditionTrue, Message: ready.Message, Excluded: loadbalancers.ExcludedBy(lb.Spec.Selector),
	}, nil
}

func (tenantRegion) CreateBalancer(tx store.Tx, t *cloud.Tenant, request cluster.BalancerRequest) error {
	name := fmt.Sprintf("%.50s-api", t.Name)
	namesake, err := atlas.Lookup(tx, atlas.LoadBalancers, name)
	if err != nil {
		return fmt.Errorf("read load balancer %s: %w", name, err)
	}
	if namesake != nil {
		name += "-" + t.UID[len(t.UID)-8:]
	}
	address, _ := netip.ParseAddr(request.Address) // The zero value selects any.
	lb := &atlas.LoadBalancer{
		Name: name, Labels: labels.Merge(controlPlaneLabels(t), labels.Set{cloudv1.LabelTenant: t.Name}),
		Spec: atlasv1.LoadBalancerSpec{
			AddressPool: request.AddressPool, Address: address,
			Network: cloud.VMNetwork(t.UID), Selector: controlPlaneLabels(t).String(),
			Ports: []atlasv1.LoadBalancerPort{
				{Port: kubernetesPort},
				// A booting worker needs a certificate from trustd, and while Kubernetes is down knows only the endpoint.
				{Port: trustdPort, HealthCheck: atlasv1.HealthCheck{Port: talosPort}},
			},
		},
	}
	err = loadbalancers.Create(tx, lb)
	if problem, ok := errors.AsType[*rest.Problem](err); ok {
		return cloud.Refusedf("%s", problem.Message)
	}
	return err
}

func (tenantRegion) ExcludeFromBalancer(tx store.Tx, t *cloud.Tenant, vms []string) error {
	list, err := balancersWith(tx, controlPlaneLabels(t))
	if err != nil || len(list) == 0 {
		return err
	}
	lb := list[0]
	lb.Spec.Selector = loadbalancers.SelectorExcluding(controlPlaneLabels(t), vms)
	return atlas.LoadBalancers.Update(tx, lb)
}

func (tenantRegion) DiscardBalancer(tx store.Tx, name string) error {
	lb, err := atlas.LoadBalancers.Get(tx, name)
	if err != nil {
		return fmt.Errorf("read load balancer %s: %w", name, err)
	}
	if !loadbalancers.IsOccupied(lb) {
		return nil
	}
	return loadbalancers.DeleteOccupied(tx, lb)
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
		if errs, err := checkBalancerOwner(c.Tx, c.Old, c.New); err != nil || len(errs) > 0 {
			return errs, err
		}
		if c.Old != nil {
			if err := checkBalancerChange(c.Tx, c.Old, c.New); err != nil {
				return nil, err
			}
		}
		return validate(c)
	}
	d.BeforeDelete = func(_ context.Context, c *balancerChange) error {
		if c.Old.Deleting() {
			return nil
		}
		return checkBalancerChange(c.Tx, c.Old, nil)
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

func isTenantUID(r store.Reader, uid string) (bool, error) {
	tenant, err := owningTenant(r, uid)
	return tenant != nil, err
}

// checkBalancerOwner keeps users from giving a load balancer to a tenant; otherwise a copy of the endpoint's
// manifest could take its place. old is nil for a new load balancer.
func checkBalancerOwner(r store.Reader, old, lb *atlas.LoadBalancer) (field.ErrorList, error) {
	owner := lb.Labels[atlasv1.LabelOwner]
	if old != nil && old.Labels[atlasv1.LabelOwner] == owner {
		return nil, nil
	}
	tenant, err := owningTenant(r, owner)
	if err != nil || tenant == nil {
		return nil, err
	}
	path := field.NewPath("metadata", "labels").Key(atlasv1.LabelOwner)
	return field.ErrorList{field.Forbidden(path, fmt.Sprintf("only the server creates load balancers for tenant %q", tenant.Name))}, nil
}

// checkBalancerChange lets a user change only the annotations and the host selector of a tenant's load balancer,
// or take one from the tenant that is not its endpoint. lb is nil for a deletion.
func checkBalancerChange(r store.Reader, old, lb *atlas.LoadBalancer) error {
	tenant, err := owningTenant(r, old.Labels[atlasv1.LabelOwner])
	if err != nil || tenant == nil {
		return err
	}
	s, err := cluster.Read(r, tenant.Name)
	if err != nil {
		return fmt.Errorf("read tenant %s: %w", tenant.Name, err)
	}
	servesAPI := old.Labels[cloudv1.LabelRole] == string(cloudv1.RoleControlPlane)
	isEndpoint := servesAPI && s.EndpointMayBe(old.Spec.Address.String())
	if lb != nil {
		spec := lb.Spec
		spec.HostSelector = old.Spec.HostSelector
		released := lb.Labels[atlasv1.LabelOwner] == "" && !isEndpoint
		if resource.EqualJSON(spec, old.Spec) && (released || labels.Equals(old.Labels, lb.Labels)) {
			return nil
		}
	}
	remedy := "change or delete its Service instead"
	switch {
	case isEndpoint:
		remedy = "it is deleted with the tenant, unless the endpoint of the Kubernetes API resolves to another address"
	case servesAPI:
		remedy = "if no client uses it, first remove its label " + atlasv1.LabelOwner
	}
	return rest.Conflict("LoadBalancer %s belongs to tenant %q; %s", old.Name, tenant.Name, remedy)
}
