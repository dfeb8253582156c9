package atlas

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"time"

	"github.com/hashicorp/terraform-plugin-framework-validators/resourcevalidator"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/int64planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringdefault"
	"github.com/hashicorp/terraform-plugin-framework/types"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client"
)

// stallTimeout is how long a new VM may stay unplaced or stalled. Waiting longer would only hide
// the reason from the user.
const stallTimeout = 15 * time.Second

// vmResource is atlas_virtual_machine. It has no attribute for the host, so a migration is not drift.
type vmResource struct{ baseResource }

type vmModel struct {
	baseModel
	hardwareModel
	Image           types.String `tfsdk:"image"`
	Snapshot        types.String `tfsdk:"snapshot"`
	Backup          types.String `tfsdk:"backup"`
	CPUMillicores   types.Int64  `tfsdk:"cpu_millicores"`
	MemoryMiB       types.Int64  `tfsdk:"memory_mib"`
	DiskMiB         types.Int64  `tfsdk:"disk_mib"`
	StoragePool     types.String `tfsdk:"storage_pool"`
	Failover        types.Bool   `tfsdk:"failover"` // null if others manage it
	Volumes         []string     `tfsdk:"volumes"`  // nil if others manage them
	UserData        types.String `tfsdk:"user_data"`
	Network         types.String `tfsdk:"network"`
	AddressPool     types.String `tfsdk:"address_pool"`
	ReservedAddress types.String `tfsdk:"reserved_address"`
	HostSelector    types.String `tfsdk:"host_selector"`
	PlacementGroup  types.String `tfsdk:"placement_group"`
	PublicIPv4      types.String `tfsdk:"public_ipv4"`
	MeshIPv4        types.String `tfsdk:"mesh_ipv4"`
}

func vms(c *client.Client) objects[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus] {
	return objects[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus]{client.VirtualMachines(c)}
}

func vmReadiness(s atlasv1.VirtualMachineStatus) meta.Readiness { return s.Readiness }

func (r *vmResource) Metadata(_ context.Context, req resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_virtual_machine"
}

func (r *vmResource) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	size := func(description string) schema.Attribute {
		return schema.Int64Attribute{Optional: true, Computed: true, Description: description,
			PlanModifiers: []planmodifier.Int64{int64planmodifier.UseStateForUnknown()}}
	}
	text := func(value, description string, modifiers []planmodifier.String) schema.StringAttribute {
		return schema.StringAttribute{Optional: true, Computed: true, Default: stringdefault.StaticString(value), PlanModifiers: modifiers, Description: description}
	}
	source := func(description string) schema.Attribute {
		return schema.StringAttribute{Optional: true, Computed: true, PlanModifiers: replace, Validators: notEmpty, Description: description}
	}
	userData := text("", "NoCloud user data of at most 64 KiB.", replace)
	userData.Sensitive = true
	resp.Schema = schema.Schema{
		Description: "A virtual machine. Creating it waits until it runs, and deleting it until it is gone.",
		Attributes: withBase(withHardware(map[string]schema.Attribute{
			"image":            source("The image to boot from."),
			"snapshot":         source("The VM snapshot to clone, instead of an image."),
			"backup":           source("The VM backup to clone, instead of an image."),
			"cpu_millicores":   size("CPU in thousandths of a CPU."),
			"memory_mib":       size("Memory in MiB."),
			"disk_mib":         size("Disk size in MiB. It cannot shrink."),
			"user_data":        userData,
			"network":          text(atlasv1.DefaultNetwork, "VMs reach each other on the mesh only within a network. With none, the VM has only its nics.", replace),
			"reserved_address": text("", "The name of the reserved address to use as the public address.", nil),
			"address_pool":     schema.StringAttribute{Optional: true, Description: "The pool of the public address, or none. By default, a new VM uses the default pool."},
			"host_selector":    text("", "A label selector that the host must match.", nil),
			"placement_group":  text("", "VMs of one group are spread over hosts where possible.", nil),
			"public_ipv4":      schema.StringAttribute{Computed: true, PlanModifiers: keep, Description: "The address on the LAN, if any."},
			"mesh_ipv4":        schema.StringAttribute{Computed: true, PlanModifiers: keep, Description: "The address on the mesh."},
			"storage_pool": schema.StringAttribute{Optional: true, Computed: true, PlanModifiers: keep, Validators: notEmpty,
				Description: "The pool that stores the boot disk. By default, local, or that of the original of a clone. A stopped VM's disk can move to a shared pool, but cannot leave one."},
			"failover": schema.BoolAttribute{Optional: true,
				Description: "Start the VM on another host if its own is lost. All its disks must be in shared storage pools. Removing the argument turns failover off."},
			"volumes": schema.SetAttribute{Optional: true, ElementType: types.StringType,
				Description: "The names of all volumes to attach, besides a clone's copies. If it is not set, the VM's volumes are left alone."},
		})),
	}
}

func (r *vmResource) ConfigValidators(context.Context) []resource.ConfigValidator {
	image, snapshot, backup := path.MatchRoot("image"), path.MatchRoot("snapshot"), path.MatchRoot("backup")
	return []resource.ConfigValidator{
		resourcevalidator.Conflicting(image, snapshot, backup),
		resourcevalidator.AtLeastOneOf(image, snapshot, backup, path.MatchRoot("cdroms")),
	}
}

func (m *vmModel) spec() atlasv1.VirtualMachineSpec {
	var attachments []atlasv1.VolumeAttachment
	for _, name := range m.Volumes {
		attachments = append(attachments, atlasv1.VolumeAttachment{Name: name})
	}
	return atlasv1.VirtualMachineSpec{
		Image: m.Image.ValueString(), Snapshot: m.Snapshot.ValueString(), Backup: m.Backup.ValueString(), StoragePool: m.StoragePool.ValueString(),
		UserData: m.UserData.ValueString(), Volumes: attachments, Hardware: m.hardware(), CDROMs: m.cdroms(), NICs: m.nics(), Failover: m.Failover.ValueBool(),
		CPUMillicores: m.CPUMillicores.ValueInt64(), MemoryMiB: m.MemoryMiB.ValueInt64(), DiskMiB: m.DiskMiB.ValueInt64(),
		Network:   atlasv1.RoutedNetwork{Name: m.Network.ValueString(), AddressPool: m.AddressPool.ValueString(), ReservedAddress: m.ReservedAddress.ValueString()},
		Placement: atlasv1.Placement{HostSelector: m.HostSelector.ValueString(), Group: m.PlacementGroup.ValueString()},
	}
}

// complete sets the attributes that the server chooses.
func (m *vmModel) complete(vm *atlasv1.VirtualMachine) {
	address := func(a netip.Addr) types.String {
		text, _ := a.MarshalText() // empty for the zero value
		return types.StringValue(string(text))
	}
	m.ID = types.StringValue(vm.Metadata.UID)
	m.PublicIPv4 = address(vm.Status.PublicIPv4)
	m.MeshIPv4 = address(vm.Status.MeshIPv4)
	setIfUnknown := func(attribute *types.Int64, value int64) {
		if attribute.IsUnknown() {
			*attribute = types.Int64Value(value)
		}
	}
	setIfUnknown(&m.CPUMillicores, vm.Spec.CPUMillicores)
	setIfUnknown(&m.MemoryMiB, vm.Spec.MemoryMiB)
	setIfUnknown(&m.DiskMiB, vm.Spec.DiskMiB)
	if m.StoragePool.IsUnknown() {
		m.StoragePool = bootPool(vm)
	}
}

func bootPool(vm *atlasv1.VirtualMachine) types.String {
	return types.StringValue(cmp.Or(vm.Spec.StoragePool, atlasv1.DefaultStoragePool))
}

func (r *vmResource) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var m vmModel
	if failed(&resp.Diagnostics, req.Plan.Get(ctx, &m)) {
		return
	}
	existing, err := vms(r.client).read(ctx, m.ref())
	if report(&resp.Diagnostics, "Failed to create VM "+m.Name, err) {
		return
	}
	vm, err := createVM(ctx, r.client, m.ref(), m.allLabels(), m.spec())
	if err != nil && hasDiskToKeep(existing) {
		report(&resp.Diagnostics, "Failed to adopt VM "+m.Name, fmt.Errorf("%w; it may have data, so repair or delete it yourself, and apply again", err))
		return
	}
	// After an error, OpenTofu keeps the VM as tainted, and replaces it in the next apply. A VM that must not
	// be replaced stays out of the state instead, so that the next apply adopts it.
	if err == nil || (vm != nil && mayTaint(vm)) {
		m.complete(vm)
		resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
	}
	report(&resp.Diagnostics, "Failed to create VM "+m.Name, err)
}

// hasDiskToKeep reports whether vm, which is nil or predates this run, may hold a user's data. The server
// itself decides whether to replace a machine of a tenant.
func hasDiskToKeep(vm *atlasv1.VirtualMachine) bool {
	// Even an unplaced VM may have run, if the server's database was restored from before its placement.
	return vm != nil && vm.Metadata.DeletionTimestamp == nil && vm.Metadata.Labels[cloudv1.LabelTenant] == ""
}

// mayTaint reports whether vm neither has nor awaits the data of a restore.
func mayTaint(vm *atlasv1.VirtualMachine) bool {
	_, recovered := vm.Metadata.Annotations[atlasv1.AnnotationID] // outlasts the loss of the database
	return !recovered && vm.Status.LastRestoreID == "" && !awaitsData(vm)
}

// awaitsData reports whether a restore, which may be that of a clone, has yet to fill the disks of vm.
func awaitsData(vm *atlasv1.VirtualMachine) bool {
	_, blank := vm.Metadata.Annotations[atlasv1.AnnotationAwaitsRestore]
	return blank || vm.Status.Restore != ""
}

// createVM creates or adopts a VM and waits until it runs, unless a user has stopped it. It returns the VM,
// if there is one, even with an error.
func createVM(ctx context.Context, c *client.Client, r ref, labels map[string]string, spec atlasv1.VirtualMachineSpec) (*atlasv1.VirtualMachine, error) {
	if n := len(spec.UserData); n > metalv1.MaxUserData {
		return nil, fmt.Errorf("the user data has %d bytes, but the limit is %d; "+
			"in a Talos configuration, replace large inline manifests with extraManifests", n, metalv1.MaxUserData)
	}
	vm, err := vms(c).ensure(ctx, r, labels, spec)
	if client.IsConflict(err) {
		// A tenant's run cannot read the VMs of other owners, such as a deleted one that waits for its host.
		return nil, fmt.Errorf(`%w; if an earlier VM still has the name, see "freehold describe vm %s"`, err, r.name)
	}
	if err != nil {
		return nil, err
	}
	r.uid = vm.Metadata.UID
	progressed := time.Now()
	err = poll(ctx, createTimeout, func(ctx context.Context) error {
		current, err := vms(c).find(ctx, r)
		if err != nil {
			progressed = time.Now() // A server outage does not count as a stall.
			return err
		}
		if current == nil {
			return fmt.Errorf("%s was deleted before it started", r.name)
		}
		vm = current
		if vm.Spec.Power != atlasv1.PowerRunning && !awaitsData(vm) {
			return nil
		}
		notRunning := fmt.Errorf("the VM is %s: %s", vm.Status.State, readyMessage(vm.Status.Readiness))
		switch vm.Status.State {
		case atlasv1.StateRunning:
			return nil
		case atlasv1.StateCreating, atlasv1.StateUnknown, "":
			if c := meta.FindCondition(vm.Status.Conditions, meta.ConditionStalled); c == nil || c.Status != meta.ConditionTrue {
				progressed = time.Now()
			}
		case atlasv1.StatePending:
			stalled := meta.FindCondition(vm.Status.Conditions, meta.ConditionStalled) != nil
			if c := meta.FindCondition(vm.Status.Conditions, meta.ConditionReady); c != nil && c.Reason == atlasv1.ReasonImageNotReady && !stalled {
				progressed = time.Now()
			}
		}
		if awaitsData(vm) && meta.FindCondition(vm.Status.Conditions, meta.ConditionStalled) == nil {
			progressed = time.Now()
		}
		if time.Since(progressed) > stallTimeout {
			return notRunning
		}
		return pendingError{notRunning}
	})
	return vm, err
}

func (r *vmResource) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var m vmModel
	if failed(&resp.Diagnostics, req.State.Get(ctx, &m)) {
		return
	}
	vm, err := vms(r.client).read(ctx, m.ref())
	if report(&resp.Diagnostics, "Failed to read VM "+m.Name, err) {
		return
	}
	// A Lost VM still exists: it may return with its host, and only a user may discard its disk.
	if vm == nil {
		resp.State.RemoveResource(ctx)
		return
	}
	m.refreshSource(vm.Spec)
	m.refresh(vm.Metadata)
	m.complete(vm)
	m.hardwareModel = m.observe(vm)
	s := vm.Spec
	m.CPUMillicores = types.Int64Value(s.CPUMillicores)
	m.MemoryMiB = types.Int64Value(s.MemoryMiB)
	m.DiskMiB = types.Int64Value(s.DiskMiB)
	m.StoragePool = bootPool(vm)
	m.Network = types.StringValue(s.Network.Name)
	m.ReservedAddress = types.StringValue(s.Network.ReservedAddress)
	if !m.AddressPool.IsNull() {
		m.AddressPool = types.StringValue(s.Network.AddressPool)
	}
	if !m.Failover.IsNull() {
		m.Failover = types.BoolValue(s.Failover)
	}
	if m.Volumes != nil {
		names := []string{}
		for _, v := range s.Volumes {
			if m.manages(v) {
				names = append(names, v.Name)
			}
		}
		m.Volumes = names
	}
	m.HostSelector = types.StringValue(s.Placement.HostSelector)
	m.PlacementGroup = types.StringValue(s.Placement.Group)
	// Keep the user data that the state has: it cannot change, and the server redacts it for some roles.
	if m.UserData.IsNull() {
		m.UserData = types.StringValue(s.UserData)
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
}

// refreshSource updates what the VM was created from. Except in an import, it never switches to another
// kind of source: a restored VM may no longer name its own, and a difference would replace it.
func (m *vmModel) refreshSource(s atlasv1.VirtualMachineSpec) {
	imported := m.ID.IsNull()
	if s.Image != "" && (imported || !m.Image.IsNull()) {
		m.Image = types.StringValue(s.Image)
	}
	if s.Snapshot != "" && imported {
		m.Snapshot = types.StringValue(s.Snapshot)
	}
	if s.Backup != "" && imported {
		m.Backup = types.StringValue(s.Backup)
	}
}

func (r *vmResource) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var m, old vmModel
	if failed(&resp.Diagnostics, req.Plan.Get(ctx, &m)) || failed(&resp.Diagnostics, req.State.Get(ctx, &old)) {
		return
	}
	if !old.StoragePool.IsNull() && !m.StoragePool.Equal(old.StoragePool) {
		if report(&resp.Diagnostics, "Failed to move the boot disk of VM "+m.Name, r.moveDisk(ctx, &m)) {
			return
		}
	}
	s := m.spec()
	patch := map[string]any{
		"cpuMillicores": s.CPUMillicores, "memoryMiB": s.MemoryMiB, "diskMiB": s.DiskMiB,
		"placement": map[string]any{"hostSelector": s.Placement.HostSelector, "group": s.Placement.Group},
	}
	// Failover requires shared disks, so it is turned off before the volumes change, and on afterward.
	if old.Failover.ValueBool() && !s.Failover {
		patch["failover"] = false
	}
	err := vms(r.client).patch(ctx, m.ref(), m.labelPatch(old.baseModel), patch)
	if err == nil && !reflect.DeepEqual(m.hardwareModel, old.hardwareModel) {
		err = r.changeHardware(ctx, &m)
	}
	sameVolumes := old.Volumes != nil && slices.Equal(m.Volumes, old.Volumes)
	if err == nil && m.Volumes != nil && !sameVolumes {
		err = r.changeVolumes(ctx, &m, &old)
	}
	if err == nil && !m.Failover.IsNull() && !m.Failover.Equal(old.Failover) {
		err = vms(r.client).patch(ctx, m.ref(), m.labelPatch(m.baseModel), map[string]any{"failover": s.Failover})
	}
	if err == nil && m.PublicIPv4.IsUnknown() {
		err = r.changeAddress(ctx, &m, &old)
	}
	if !report(&resp.Diagnostics, "Failed to update VM "+m.Name, err) {
		resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
	}
}

// moveDisk requests the pool of m, and waits until the boot disk is there. After an error, the copy may continue.
func (r *vmResource) moveDisk(ctx context.Context, m *vmModel) error {
	if err := vms(r.client).patch(ctx, m.ref(), m.labelPatch(m.baseModel), map[string]any{"storagePool": m.StoragePool.ValueString()}); err != nil {
		return err
	}
	vm, err := vms(r.client).awaitReady(ctx, m.ref(), vmReadiness)
	if err == nil && !bootPool(vm).Equal(m.StoragePool) {
		return fmt.Errorf("the disk has ended up in storage pool %s instead", bootPool(vm))
	}
	return err
}

func (r *vmResource) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var m vmModel
	if failed(&resp.Diagnostics, req.State.Get(ctx, &m)) {
		return
	}
	err := vms(r.client).remove(ctx, m.ref(), vmReadiness)
	report(&resp.Diagnostics, "Failed to delete VM "+m.Name, err)
}
