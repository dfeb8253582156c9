package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/restores"
	"freehold.dev/freehold/internal/atlas/vms"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type (
	vmDefinition      = resource.Definition[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus]
	addressDefinition = resource.Definition[atlasv1.ReservedAddressSpec, atlasv1.ReservedAddressStatus]
)

func tenantVMs() owned[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus] {
	return owned[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus]{
		kind:     atlas.VMs,
		address:  func(vm *atlas.VM) netip.Addr { return vm.Status.PublicIPv4 },
		deletion: vms.DeletionOf,
	}
}

// vmOwnership implements [vms.Config.Ownership].
func vmOwnership(ctx context.Context, r store.Reader, vm *atlas.VM) (string, error) {
	err := tenantVMs().checkOwner(ctx, r, "VirtualMachine", vm)
	if conflict, ok := errors.AsType[*rest.Problem](err); ok {
		return conflict.Message, nil
	}
	return "", err
}

// ownedVMs ties the VMs that a tenant has created to its machines.
func ownedVMs(d *vmDefinition) *vmDefinition {
	tenantVMs().extend(d)
	setDefaults, validate, beforeDelete, cascade := d.Default, d.Validate, d.BeforeDelete, d.Cascade
	d.Default = func(ctx context.Context, c *resource.Change[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus]) error {
		if err := cmp.Or(checkRunVolumes(ctx, c.Old, c.New), checkRunNICs(ctx, c.Old, c.New), checkRunManagementAccess(ctx, c.Old, c.New)); err != nil {
			return err
		}
		if c.Old == nil {
			if err := restores.Guard(checkNoMachine).CheckSource(c.Tx, c.New.Spec.Backup, c.New.Spec.Snapshot); err != nil {
				return err
			}
		}
		return setDefaults(ctx, c)
	}
	d.Validate = func(c *resource.Change[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus]) (field.ErrorList, error) {
		if errs, err := validate(c); err != nil || len(errs) > 0 || c.Old == nil {
			return errs, err
		}
		return checkMachineAddress(c.Tx, c.Old, c.New)
	}
	d.BeforeDelete = func(ctx context.Context, c *resource.Change[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus]) error {
		if err := beforeDelete(ctx, c); err != nil {
			return err
		}
		return checkMachineProtection(ctx, c.Tx, c.Old)
	}
	d.Cascade = func(r store.Reader, lost resource.Losses) ([]meta.Consequence, error) {
		list, errVMs := cascade(r, lost)
		machines, errMachines := abandonedMachines(r, lost)
		return append(list, machines...), errors.Join(errVMs, errMachines)
	}
	return d
}

// checkRunVolumes forbids a tenant's run to attach or clone a disk. It must precede validation, which would reveal
// whether the volume exists and which VM uses it. old is nil for a new VM.
func checkRunVolumes(ctx context.Context, old, vm *atlas.VM) error {
	if ctx.Value(runRequest{}) == nil {
		return nil
	}
	if old == nil && (vm.Spec.Snapshot != "" || vm.Spec.Backup != "") {
		return rest.Forbidden("spec: an apply cannot clone a snapshot or backup")
	}
	for i, a := range vm.Spec.Volumes {
		if old == nil || atlas.Attachment(&old.Spec, a.Name) == nil {
			return rest.Forbidden("spec.volumes[%d]: an apply cannot attach a volume", i)
		}
	}
	return nil
}

// checkRunNICs forbids a tenant's run to use a bridged network, which would bypass the tenant's isolation. It may
// keep the interfaces that an operator has added. old is nil for a new VM.
func checkRunNICs(ctx context.Context, old, vm *atlas.VM) error {
	unchanged := old != nil && slices.Equal(old.Spec.NICs, vm.Spec.NICs)
	if ctx.Value(runRequest{}) == nil || len(vm.Spec.NICs) == 0 || unchanged {
		return nil
	}
	return rest.Forbidden("spec.nics: an apply cannot use a bridged network")
}

// checkRunManagementAccess forbids a tenant's run to open the management endpoints to a VM. It may keep what an
// operator has granted. old is nil for a new VM.
func checkRunManagementAccess(ctx context.Context, old, vm *atlas.VM) error {
	granted := old != nil && old.Spec.ManagementAccess
	if ctx.Value(runRequest{}) == nil || !vm.Spec.ManagementAccess || granted {
		return nil
	}
	return rest.Forbidden("spec.managementAccess: an apply cannot grant it")
}

// checkMachineAddress refuses to take the address or the interface from a VM that an operator has registered
// as a machine of a tenant.
func checkMachineAddress(r store.Reader, old, vm *atlas.VM) (field.ErrorList, error) {
	source := addresses.Requested(vm.Spec.Network)
	readdressed := source != addresses.Requested(old.Spec.Network)
	if !readdressed && slices.Equal(old.Spec.NICs, vm.Spec.NICs) {
		return nil, nil
	}
	machines, err := machinesIn(r, []*atlas.VM{old})
	if err != nil {
		return nil, fmt.Errorf("find the machine in VM %s: %w", old.Name, err)
	}
	for _, m := range machines {
		tenant := m.Labels[cloudv1.LabelTenant]
		detail := fmt.Sprintf("cannot be changed while the VM is machine %s of tenant %q; remove the machine first", cloud.DisplayName(m), tenant)
		switch {
		case tenant == "":
		case readdressed && hasAddressOf(old, m):
			return field.ErrorList{field.Forbidden(source.Path(), detail)}, nil
		case !runsMachine(vm, m):
			return field.ErrorList{field.Forbidden(field.NewPath("spec", "nics"), detail)}, nil
		}
	}
	return nil, nil
}

// checkNoMachine is a [restores.Guard]. An earlier disk, or a second copy, would corrupt a member of etcd.
func checkNoMachine(r store.Reader, vm *atlas.VM) error {
	machines, err := machinesIn(r, []*atlas.VM{vm})
	if err != nil {
		return fmt.Errorf("find the machine in VM %s: %w", vm.Name, err)
	}
	tenant := vm.Labels[cloudv1.LabelTenant]
	for _, m := range machines {
		tenant = cmp.Or(tenant, m.Labels[cloudv1.LabelTenant])
	}
	if tenant == "" {
		return nil
	}
	return rest.Conflict("virtual machine %q is a machine of tenant %q, and cannot be restored or copied; replace the machine, or restore an etcd snapshot", vm.Name, tenant)
}

// withoutMachineImages makes d refuse to copy the snapshot of a tenant's machine.
func withoutMachineImages(d *resource.Definition[atlasv1.ImageSpec, atlasv1.ImageStatus]) resource.Kind {
	validate := d.Validate
	d.Validate = func(c *resource.Change[atlasv1.ImageSpec, atlasv1.ImageStatus]) (field.ErrorList, error) {
		if errs, err := validate(c); err != nil || len(errs) > 0 || c.Old != nil {
			return errs, err
		}
		return nil, restores.Guard(checkNoMachine).CheckSource(c.Tx, "", c.New.Spec.Snapshot)
	}
	return d
}

// ownedInstances returns the slots of a tenant's VMs by public address. It omits a VM whose reserved
// address the tenant does not own, because an apply could not take that VM over as it is.
func ownedInstances(r store.Reader, tenant *cloud.Tenant) (map[string]string, error) {
	list, _, err := atlas.VMs.List(r, store.Query{Selector: labels.Set{atlasv1.LabelOwner: tenant.UID}.AsSelector()})
	if err != nil {
		return nil, fmt.Errorf("list the VMs of tenant %s: %w", tenant.Name, err)
	}
	slots := map[string]string{}
	for _, vm := range list {
		address, err := atlas.Lookup(r, atlas.ReservedAddresses, vm.Name)
		if err != nil {
			return nil, fmt.Errorf("read the address of VM %s: %w", vm.Name, err)
		}
		if address != nil && address.Labels[atlasv1.LabelOwner] == tenant.UID && !vm.Deleting() {
			index := vm.Name[strings.LastIndexByte(vm.Name, '-')+1:]
			slots[vm.Status.PublicIPv4.String()] = vm.Labels[cloudv1.LabelNodeGroup] + "-" + index
		}
	}
	return slots, nil
}

// checkMachineProtection returns a conflict if vm runs a protected machine. The runs of its tenant are
// exempt, because removals and approvals are checked before a run starts.
func checkMachineProtection(ctx context.Context, r store.Reader, vm *atlas.VM) error {
	run, _ := ctx.Value(runRequest{}).(runTenant)
	ownRun := run.uid != "" && run.uid == vm.Labels[atlasv1.LabelOwner]
	if ownRun || vm.Deleting() {
		return nil
	}
	machines, err := machinesIn(r, []*atlas.VM{vm})
	for _, m := range machines {
		if meta.Protected(m.Annotations) && !m.Deleting() {
			return rest.Conflict("VirtualMachine %s runs machine %s, which is protected; to proceed, remove the machine's annotation %s",
				vm.Name, cloud.DisplayName(m), meta.AnnotationProtected)
		}
	}
	return err
}

// abandonedMachines lists the machines whose VMs are on hosts that are removed by force.
func abandonedMachines(r store.Reader, lost resource.Losses) (list []meta.Consequence, _ error) {
	for _, host := range lost.Of("Host") {
		guests, err := atlas.FindVMs(r, atlas.ByHost, host.Name)
		if err != nil {
			return nil, err
		}
		// A VM that was only migrating to the host stays where it is.
		machines, err := machinesIn(r, slices.DeleteFunc(guests, func(vm *atlas.VM) bool { return vm.Status.Host != host.Name }))
		if err != nil {
			return nil, err
		}
		for _, m := range machines {
			list = append(list, meta.Consequence{
				Effect: meta.EffectAbandon, Kind: "Machine", Parent: m.Labels[cloudv1.LabelTenant], Name: m.Name, DisplayName: cloud.DisplayName(m),
				Message: "its VM becomes Lost",
			})
		}
	}
	return list, nil
}

// machinesIn returns the machines that run in the given VMs.
func machinesIn(r store.Reader, guests []*atlas.VM) ([]*cloud.Machine, error) {
	machines, _, err := cloud.Machines.List(r, store.Query{})
	if err != nil {
		return nil, fmt.Errorf("list machines: %w", err)
	}
	return slices.DeleteFunc(machines, func(m *cloud.Machine) bool {
		return !slices.ContainsFunc(guests, func(vm *atlas.VM) bool { return runsMachine(vm, m) })
	}), nil
}

// runsMachine reports whether m has the public address of vm or the MAC address of a bridged interface. It ignores
// labels, which users can remove, and the addresses that a guest reports, which need an agent and can be false.
func runsMachine(vm *atlas.VM, m *cloud.Machine) bool {
	return hasAddressOf(vm, m) || slices.ContainsFunc(vm.Status.NICs, func(nic atlasv1.NICStatus) bool {
		return slices.Contains(m.Status.Hardware.Identity().MACs, nic.MAC)
	})
}

func hasAddressOf(vm *atlas.VM, m *cloud.Machine) bool {
	address, _ := cloudv1.ParseMachineAddress(m.Spec.ManagementAddress)
	ip, err := netip.ParseAddr(address.Host)
	return err == nil && ip == vm.Status.PublicIPv4
}

// ownedAddresses ties the addresses that a tenant has reserved to its machines.
func ownedAddresses(d *addressDefinition) *addressDefinition {
	owned[atlasv1.ReservedAddressSpec, atlasv1.ReservedAddressStatus]{
		kind:    atlas.ReservedAddresses,
		address: func(a *atlas.ReservedAddress) netip.Addr { return a.Spec.Address },
		deletion: func(a *atlas.ReservedAddress) meta.Consequence {
			return meta.Consequence{Effect: meta.EffectDelete, Kind: d.Kind, Name: a.Name}
		},
	}.extend(d)
	return d
}

// owned is a kind of Atlas whose objects a tenant's OpenTofu runs create for its machines. An object
// belongs to the tenant whose UID is in its label [atlasv1.LabelOwner].
type owned[S, T any] struct {
	kind store.Type[S, T]
	// address returns the management address of the object's machine.
	address  func(*store.Resource[S, T]) netip.Addr
	deletion func(*store.Resource[S, T]) meta.Consequence
}

// extend makes d refuse to delete a tenant's objects, and list them among the consequences of
// removing their machines.
func (o owned[S, T]) extend(d *resource.Definition[S, T]) {
	beforeDelete, cascade := d.BeforeDelete, d.Cascade
	d.BeforeDelete = func(ctx context.Context, c *resource.Change[S, T]) error {
		if err := o.checkOwner(ctx, c.Tx, d.Kind, c.Old); err != nil {
			return err
		}
		return beforeDelete(ctx, c)
	}
	d.Cascade = func(r store.Reader, lost resource.Losses) ([]meta.Consequence, error) {
		list, err := o.cascade(r, lost)
		if err != nil || cascade == nil {
			return list, err
		}
		others, err := cascade(r, lost)
		return append(list, others...), err
	}
}

// checkOwner returns a conflict if obj belongs to a tenant, unless that tenant's run is the caller.
func (o owned[S, T]) checkOwner(ctx context.Context, r store.Reader, kind string, obj *store.Resource[S, T]) error {
	owner := obj.Labels[atlasv1.LabelOwner]
	run, _ := ctx.Value(runRequest{}).(runTenant)
	if owner == "" || owner == run.uid || obj.Deleting() {
		return nil
	}
	tenant, err := owningTenant(r, owner)
	if err != nil || tenant == nil {
		return err
	}
	machines, err := o.machines(r, tenant.Name)
	if err != nil {
		return err
	}
	remedy := fmt.Sprintf("scale its node group down or delete the tenant; if it is a leftover, first remove its label %s", atlasv1.LabelOwner)
	if machine := machines[o.address(obj)]; machine != "" && !tenant.Deleting() {
		remedy = fmt.Sprintf(`delete its machine instead, with "freehold delete machine %s"`, machine)
	}
	return rest.Conflict("%s %s belongs to tenant %q; %s", kind, obj.Name, tenant.Name, remedy)
}

// owningTenant returns the tenant that a value of [atlasv1.LabelOwner] refers to, or nil.
func owningTenant(r store.Reader, owner string) (*cloud.Tenant, error) {
	if owner == "" {
		return nil, nil
	}
	tenants, _, err := cloud.Tenants.List(r, store.Query{})
	if err != nil {
		return nil, fmt.Errorf("list tenants: %w", err)
	}
	i := slices.IndexFunc(tenants, func(t *cloud.Tenant) bool { return t.UID == owner && !cloud.KeepsCluster(t) })
	if i < 0 {
		return nil, nil
	}
	return tenants[i], nil
}

// machines maps the addresses of a tenant's machines to their names.
func (owned[S, T]) machines(r store.Reader, tenant string) (map[netip.Addr]string, error) {
	list, _, err := cloud.Machines.List(r, store.Query{Index: "tenant", Value: tenant})
	if err != nil {
		return nil, fmt.Errorf("list the machines of tenant %q: %w", tenant, err)
	}
	names := map[netip.Addr]string{}
	for _, m := range list {
		address, _ := cloudv1.ParseMachineAddress(m.Spec.ManagementAddress)
		if ip, err := netip.ParseAddr(address.Host); err == nil {
			names[ip] = m.Name
		}
	}
	return names, nil
}

// cascade lists the objects that are destroyed with a tenant, a node group or a machine. Objects
// that have no machine yet are destroyed with the first two.
func (o owned[S, T]) cascade(r store.Reader, lost resource.Losses) (list []meta.Consequence, _ error) {
	var name string // of the one tenant that a write affects
	var wholeTenant bool
	groups, machines := map[string]bool{}, map[string]bool{}
	for _, c := range lost {
		switch c.Kind {
		case "Tenant":
			name, wholeTenant = c.Name, true
		case "NodeGroup":
			name, groups[c.Name] = c.Parent, true
		case "Machine":
			name, machines[c.Name] = c.Parent, true
		}
	}
	if name == "" {
		return nil, nil
	}
	tenant, err := atlas.Lookup(r, cloud.Tenants, name)
	if tenant == nil || cloud.KeepsCluster(tenant) {
		return nil, err
	}
	objects, _, err := o.kind.List(r, store.Query{Selector: labels.Set{atlasv1.LabelOwner: tenant.UID}.AsSelector()})
	if err != nil || len(objects) == 0 {
		return nil, err
	}
	machineAt, err := o.machines(r, name)
	if err != nil {
		return nil, err
	}
	for _, obj := range objects {
		if wholeTenant || groups[obj.Labels[cloudv1.LabelNodeGroup]] || machines[machineAt[o.address(obj)]] {
			list = append(list, o.deletion(obj))
		}
	}
	return list, nil
}
