// Package importer makes a running Talos cluster a tenant. It reads the machines, derives objects
// from which Freehold generates the configurations that they already run, and stores them in one
// transaction. In the same way, it revises an existing tenant to match its cluster; see [Observer].
// It never changes a machine.
package importer

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"
	"uuid"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/allocate"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/join"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// States creates OpenTofu states. It is implemented by [apply.Service].
type States interface {
	SeedState(tx store.Tx, t *cloud.Tenant, secrets *talos.Secrets, machines []apply.ConfiguredMachine) error
}

// Importer imports clusters. All fields are required.
type Importer struct {
	Store  store.Store
	States States
	Dialer machineapi.Dialer
	Rules  cloud.Rules
}

var errRollback = errors.New("dry run")

// Import creates the named tenant or, in a dry run, only checks that it could. It returns a
// validation problem for a bad request, and [cloud.ErrRefused] if the cluster cannot be imported.
func (im *Importer) Import(ctx context.Context, name string, req cloudv1.ImportRequest, dryRun bool) (*Plan, error) {
	creds, hints, err := ReadTalosconfig(req.Talosconfig, req.Context, time.Now())
	if err != nil {
		return nil, resource.Invalid(field.Invalid(field.NewPath("talosconfig"), field.OmitValueType{}, err.Error()))
	}
	if err := validateNodes(req.Nodes, hints); err != nil {
		return nil, err
	}
	if err := im.Store.View(ctx, func(r store.Reader) error { return checkName(r, name) }); err != nil {
		return nil, err
	}
	s := &survey{dialer: im.Dialer, creds: creds}
	uniqueHints := slices.Compact(slices.Sorted(slices.Values(hints)))
	if err := s.run(ctx, req.Nodes, uniqueHints); err != nil {
		return nil, cmp.Or(ctx.Err(), err)
	}
	p, err := newPlan(name, s.nodes)
	if err != nil {
		return nil, err
	}
	p.Warnings = slices.Concat(s.warnings, p.Warnings)
	if errs := (cloud.TenantChange{New: p.Tenant, Groups: p.Groups, Patches: p.Patches}).Validate(im.Rules); len(errs) > 0 {
		return nil, cloud.Refusedf("the cluster would not be a valid tenant: %v", errs.ToAggregate())
	}
	if !p.Tenant.Spec.Paused {
		p.pauseForReboots(ctx, s)
	}
	err = im.Store.Update(ctx, func(tx store.Tx) error {
		if err := p.create(tx); err != nil {
			return err
		}
		if dryRun {
			return errRollback
		}
		return p.seed(tx, im.States)
	})
	if err != nil && !errors.Is(err, errRollback) {
		return nil, err
	}
	return p, nil
}

func validateNodes(nodes, hints []string) error {
	var errs field.ErrorList
	path := field.NewPath("nodes")
	switch n := len(nodes) + len(hints); {
	case n == 0:
		return resource.Invalid(field.Required(path, "the talosconfig has no endpoints or nodes"))
	case n > cloud.MaxCount:
		return resource.Invalid(field.TooMany(path, n, cloud.MaxCount))
	}
	for i, address := range nodes {
		if _, err := cloudv1.ParseMachineAddress(address); err != nil {
			errs = append(errs, field.Invalid(path.Index(i), resource.Truncate(address), err.Error()))
		}
	}
	return resource.Invalid(errs...)
}

// pauseForReboots asks each machine whose configuration differs whether applying the generated one
// would reboot it. It pauses the tenant if a machine would reboot, or if a request fails.
func (p *Plan) pauseForReboots(ctx context.Context, s *survey) {
	reboots, errs := inParallel(p.Machines, func(m *Machine) (reboots bool, err error) {
		if m.Status.ConfigUpToDate {
			return false, nil
		}
		err = s.call(ctx, m.node, func(c *machineapi.Client) (err error) {
			reboots, err = c.NeedsReboot(ctx, m.generated)
			return err
		})
		return reboots, err
	})
	for i, m := range p.Machines {
		if errs[i] != nil {
			p.pause(m.node, "did not confirm that its configuration applies without a reboot: %s", talos.NewRedactor(m.generated).Redact(errs[i].Error()))
		} else if reboots[i] {
			p.pause(m.node, "would reboot to apply its configuration")
		}
	}
}

// checkName returns an error if the tenant exists, or if objects remain from an earlier tenant of
// that name, as they do if its finalizers were removed by hand.
func checkName(r store.Reader, name string) error {
	children := cloud.SubName(name, "")
	for i, q := range []store.Query{
		{Kind: cloud.Tenants.Kind.Name, Name: name},
		{Kind: cloud.NodeGroups.Kind.Name, Prefix: children},
		{Kind: cloud.ConfigPatches.Kind.Name, Prefix: children},
		{Kind: cloud.Machines.Kind.Name, Index: "tenant", Value: name},
	} {
		switch list, err := r.List(q); {
		case err != nil:
			return err
		case len(list.Objects) > 0 && i == 0: // the query for the tenant itself
			return cloud.Refusedf("tenant %q already exists; choose another name", name)
		case len(list.Objects) > 0:
			return cloud.Refusedf("objects of an earlier tenant %q still exist; choose another name", name)
		}
	}
	return nil
}

// create stores the objects. The audit log gets one entry, for the tenant.
func (p *Plan) create(tx store.Tx) error {
	if err := checkName(tx, p.Tenant.Name); err != nil {
		return err
	}
	if err := cloud.Tenants.Create(tx, p.Tenant); err != nil {
		return err
	}
	tx = audit.Unrecorded(tx)
	registered, _, err := cloud.Machines.List(tx, store.Query{})
	if err != nil {
		return err
	}
	for _, m := range p.Machines {
		if err := m.checkAvailable(tx, registered); err != nil {
			return err
		}
		if err := m.bind(tx, registered); err != nil {
			return err
		}
	}
	for _, g := range p.Groups {
		if err := cloud.NodeGroups.Create(tx, g); err != nil {
			return err
		}
	}
	for _, patch := range p.Patches {
		if err := cloud.ConfigPatches.Create(tx, patch); err != nil {
			return err
		}
	}
	return nil
}

// checkAvailable returns an error if another tenant has m, or is waiting for its address.
func (m *Machine) checkAvailable(r store.Reader, registered []*cloud.Machine) error {
	for _, o := range registered {
		sameBoot := o.Status.BootID == m.Status.BootID
		if !sameBoot && !cloud.SameAddress(o.Spec.ManagementAddress, m.Spec.ManagementAddress) && !cloud.HasHardware(o, m.Status.Hardware.Identity()) {
			continue
		}
		switch tenant := o.Labels[cloudv1.LabelTenant]; {
		case tenant != "" && (sameBoot || o.Status.ConfigDigest == m.Status.ConfigDigest):
			return cloud.Refusedf("this cluster is already managed as tenant %q", tenant)
		case tenant != "":
			return cloud.Refusedf("%s is machine %s of tenant %q; remove it from that tenant first", m.node, cloud.DisplayName(o), tenant)
		case o.Deleting():
			return cloud.Refusedf("%s is machine %s, which is being deleted", m.node, cloud.DisplayName(o))
		}
	}
	groups, _, err := cloud.NodeGroups.List(r, store.Query{Index: "address", Value: m.node.address.String()})
	for _, g := range groups {
		if g.Name != m.group.Name {
			tenant, group := cloud.SplitName(g.Name)
			return cloud.Refusedf("%s is listed in node group %q of tenant %q; remove it there first", m.node, group, tenant)
		}
	}
	return err
}

// bind stores m. It reuses an unassigned machine that is registered at the same address, or a
// disconnected one with the same hardware. The latter's address is kept as a former address, because
// it is probably the DHCP lease that the machine returns to after a reset.
func (m *Machine) bind(tx store.Tx, registered []*cloud.Machine) error {
	// m may be renamed below, so point its patches at the final name.
	defer func() {
		for _, patch := range m.patches {
			patch.Spec.TargetMachine = m.Name
		}
	}()
	address := m.node.address.String()
	owner, err := tx.Claimed(cloud.ClaimMachineAddress, address)
	moved := cluster.Find(registered, func(o *cloud.Machine) bool {
		return !o.Status.Connected && cloud.HasHardware(o, m.Status.Hardware.Identity())
	})
	if errors.Is(err, store.ErrNotFound) && moved != nil {
		owner, err = moved.Name, nil
	}
	if errors.Is(err, store.ErrNotFound) {
		// The machine is new. Name it after its hardware UUID, if that name is free.
		if id, err := uuid.Parse(m.Status.Hardware.Identity().UUID); err == nil {
			if _, err := cloud.Machines.Get(tx, id.String()); errors.Is(err, store.ErrNotFound) {
				m.Name = id.String()
			}
		}
		return errors.Join(cloud.Machines.Create(tx, m.Machine), tx.Claim(cloud.ClaimMachineAddress, address, m.Name))
	}
	if err != nil {
		return err
	}
	old, err := cloud.Machines.Get(tx, owner)
	if err != nil {
		return err
	}
	if cloud.Assigned(old) {
		return cloud.Refusedf("%s and another machine of the cluster both match the registered machine %s; delete that first", m.node, cloud.DisplayName(old))
	}
	old.Labels = labels.Merge(old.Labels, m.Labels)
	old.Annotations = labels.Merge(old.Annotations, m.Annotations)
	old.Finalizers = append(old.Finalizers, m.Finalizers...)
	old.Status = m.Status
	m.Machine = old
	if !cloud.SameAddress(old.Spec.ManagementAddress, address) {
		return cloud.MoveMachine(tx, old, address)
	}
	return cloud.Machines.Update(tx, old)
}

// seed records the cluster as bootstrapped and its machines as configured. No apply then generates
// secrets or contacts these machines; any difference is left to a rollout.
func (p *Plan) seed(tx store.Tx, states States) error {
	var machines []apply.ConfiguredMachine
	for _, m := range p.Machines {
		slot := cluster.Slot(m.Machine)
		f, err := provider.Metal{}.Render(provider.Group{Slots: []provider.Slot{{Key: slot, Address: m.Spec.ManagementAddress}}})
		if err != nil {
			return err
		}
		machines = append(machines, apply.ConfiguredMachine{Slot: slot, Node: f.Nodes[slot], Config: m.generated})
	}
	if err := join.Import(tx, p.Tenant.UID, machines[0].Slot); err != nil {
		return err
	}
	if p.Tenant.Spec.ControlPlaneEndpoint == "" {
		if err := allocate.ImportEndpoint(tx, p.Tenant.UID, p.Tenant.Status.ControlPlaneEndpoint); err != nil {
			return err
		}
	}
	return states.SeedState(tx, p.Tenant, p.secrets, machines)
}
