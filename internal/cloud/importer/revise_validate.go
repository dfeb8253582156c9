package importer

import (
	"fmt"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/resource"
)

// validate returns [cloud.ErrRefused] if the API would reject an object that r changes or adds. all are
// the machines of the revised tenant.
func (r *Revision) validate(all []*cloud.Machine) error {
	stored := r.observer.Stored
	change := cloud.ConfigPatchChange{Tenant: r.Tenant, Others: stored.Patches, Groups: r.Groups, Machines: all}
	err := r.validateSpecs()
	if err == nil {
		err = change.ValidateObserved(r.observer.Rules, r.Patches[len(stored.Patches):])
	}
	if err != nil {
		return cloud.Refusedf("what the cluster runs would not be valid in the database: %v; correct that object, or the machines with talosctl", err)
	}
	return nil
}

// validateSpecs validates the changed tenant and node groups as if they were new. The rules for changes
// do not apply, because the machines have already changed.
func (r *Revision) validateSpecs() error {
	stored, rules := r.observer.Stored, r.observer.Rules
	if !resource.EqualJSON(r.Tenant.Spec, stored.Tenant.Spec) {
		if errs := (cloud.TenantChange{New: r.Tenant, Groups: r.Groups, Patches: r.Patches}).Validate(rules); len(errs) > 0 {
			return fmt.Errorf("tenant %q: %w", r.Tenant.Name, errs.ToAggregate())
		}
	}
	for _, g := range r.Groups {
		name := cluster.GroupName(g)
		if old := stored.Group(name); old != nil && resource.EqualJSON(g.Spec, old.Spec) {
			continue
		}
		others := cluster.Filter(r.Groups, func(other *cloud.NodeGroup) bool { return other != g })
		if errs := (cloud.NodeGroupChange{New: g, Tenant: r.Tenant, Others: others, Patches: r.Patches}).Validate(rules); len(errs) > 0 {
			return fmt.Errorf("node group %q: %w", name, errs.ToAggregate())
		}
	}
	return nil
}
