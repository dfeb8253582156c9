package atlas

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"maps"
	"net"
	"reflect"

	"github.com/hashicorp/terraform-plugin-framework-validators/stringvalidator"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	atlasv1 "freehold.dev/freehold/api/atlas"
)

// hardwareModel holds the devices of a VM. The provider neither reads nor changes an attribute that is null
// or nil. None of them replaces the VM.
type hardwareModel struct {
	Firmware   types.String `tfsdk:"firmware"`
	SecureBoot types.Bool   `tfsdk:"secure_boot"`
	TPM        types.Bool   `tfsdk:"tpm"`
	DiskBus    types.String `tfsdk:"disk_bus"`
	NICModel   types.String `tfsdk:"nic_model"`
	Display    types.String `tfsdk:"display"`
	BootOrder  []string     `tfsdk:"boot_order"`
	CDROMs     []string     `tfsdk:"cdroms"`
	NICs       []nicModel   `tfsdk:"nics"`
}

type nicModel struct {
	Network string       `tfsdk:"network"`
	Model   types.String `tfsdk:"model"`
	MAC     types.String `tfsdk:"mac"`
}

// withHardware adds the attributes of hardwareModel.
func withHardware(attributes map[string]schema.Attribute) map[string]schema.Attribute {
	choice := func(description string, values ...string) schema.Attribute {
		return schema.StringAttribute{Optional: true, Description: description, Validators: []validator.String{stringvalidator.OneOf(values...)}}
	}
	nic := schema.NestedAttributeObject{Attributes: map[string]schema.Attribute{
		"network": schema.StringAttribute{Required: true, Validators: notEmpty, Description: "The bridged network."},
		"model":   choice("The default is nic_model.", "virtio", "e1000"),
		"mac":     schema.StringAttribute{Optional: true, Validators: notEmpty, Description: "The MAC address. By default the server chooses one."},
	}}
	maps.Copy(attributes, map[string]schema.Attribute{
		"firmware":    choice("The firmware. Cannot be changed.", "bios", "uefi"),
		"secure_boot": schema.BoolAttribute{Optional: true, Description: "Enforce UEFI Secure Boot. Cannot be changed."},
		"tpm":         schema.BoolAttribute{Optional: true, Description: "Add a TPM 2.0."},
		"disk_bus":    choice("How the boot disk is attached.", "virtio", "sata"),
		"nic_model":   choice("The model of the network interfaces.", "virtio", "e1000"),
		"display":     choice("The adapter for the graphical console.", atlasv1.DisplayVGA, atlasv1.DisplayNone),
		"boot_order":  schema.ListAttribute{Optional: true, ElementType: types.StringType, Description: "The devices to boot from: disk, cdrom0 and cdrom1."},
		"cdroms":      schema.ListAttribute{Optional: true, ElementType: types.StringType, Description: "The ISO image in each CD drive, or an empty string."},
		"nics":        schema.ListNestedAttribute{Optional: true, NestedObject: nic, Description: "All interfaces on bridged networks."},
	})
	return attributes
}

func (m *hardwareModel) hardware() atlasv1.Hardware {
	return atlasv1.Hardware{
		Firmware: m.Firmware.ValueString(), SecureBoot: m.SecureBoot.ValueBool(), TPM: m.TPM.ValueBool(), BootOrder: m.BootOrder,
		DiskBus: m.DiskBus.ValueString(), NICModel: m.NICModel.ValueString(), Display: m.Display.ValueString(),
	}
}

func (m *hardwareModel) cdroms() (drives []atlasv1.CDROM) {
	for _, image := range m.CDROMs {
		drives = append(drives, atlasv1.CDROM{Image: image})
	}
	return drives
}

func (m *hardwareModel) nics() (nics []atlasv1.NIC) {
	for _, nic := range m.NICs {
		nics = append(nics, atlasv1.NIC{Network: nic.Network, Model: nic.Model.ValueString(), MAC: nic.MAC.ValueString()})
	}
	return nics
}

// observe returns the values that vm has for the attributes that m sets.
func (m *hardwareModel) observe(vm *atlasv1.VirtualMachine) (seen hardwareModel) {
	// The immutable settings include their defaults, so that naming a default is not a change.
	h, defaulted := vm.Spec.Hardware, vm.Status.Hardware
	seen.Firmware = ifSet(m.Firmware, types.StringValue(cmp.Or(h.Firmware, defaulted.Firmware)))
	seen.SecureBoot = ifSet(m.SecureBoot, types.BoolValue(h.SecureBoot || defaulted.SecureBoot))
	seen.TPM = ifSet(m.TPM, types.BoolValue(h.TPM))
	seen.DiskBus = ifSet(m.DiskBus, types.StringValue(h.DiskBus))
	seen.NICModel = ifSet(m.NICModel, types.StringValue(h.NICModel))
	seen.Display = ifSet(m.Display, types.StringValue(h.Display))
	if m.BootOrder != nil {
		seen.BootOrder = append([]string{}, h.BootOrder...)
	}
	if m.CDROMs != nil {
		seen.CDROMs = make([]string, len(vm.Spec.CDROMs))
		for i, drive := range vm.Spec.CDROMs {
			seen.CDROMs[i] = drive.Image
		}
	}
	if m.NICs != nil {
		seen.NICs = make([]nicModel, len(vm.Spec.NICs))
		copy(seen.NICs, m.NICs)
		for i, nic := range vm.Spec.NICs {
			seen.NICs[i].refresh(nic)
		}
	}
	return seen
}

func (m *nicModel) refresh(nic atlasv1.NIC) {
	m.Network = nic.Network
	m.Model = types.StringNull()
	if nic.Model != "" {
		m.Model = types.StringValue(nic.Model)
	}
	// Another spelling of the same address is not drift. An absent address parses as nil.
	stored, _ := net.ParseMAC(m.MAC.ValueString())
	current, _ := net.ParseMAC(nic.MAC)
	if !bytes.Equal(stored, current) {
		m.MAC = ifSet(m.MAC, types.StringValue(nic.MAC))
	}
}

// ifSet returns value, unless attribute is null.
func ifSet[T interface{ IsNull() bool }](attribute, value T) T {
	if attribute.IsNull() {
		return attribute
	}
	return value
}

// patchFor returns the merge patch that gives the spec of vm the attributes that m sets.
func (m *hardwareModel) patchFor(vm *atlasv1.VirtualMachine) map[string]any {
	seen := m.observe(vm)
	have, want := seen.hardware(), m.hardware()
	set := func(patch map[string]any, key string, have, want any) {
		if !reflect.DeepEqual(have, want) {
			patch[key] = want
		}
	}
	hardware := map[string]any{}
	set(hardware, "firmware", have.Firmware, want.Firmware)
	set(hardware, "secureBoot", have.SecureBoot, want.SecureBoot)
	set(hardware, "tpm", have.TPM, want.TPM)
	set(hardware, "diskBus", have.DiskBus, want.DiskBus)
	set(hardware, "nicModel", have.NICModel, want.NICModel)
	set(hardware, "display", have.Display, want.Display)
	set(hardware, "bootOrder", have.BootOrder, want.BootOrder)
	spec := map[string]any{"hardware": hardware}
	set(spec, "cdroms", seen.cdroms(), m.cdroms())
	set(spec, "nics", seen.nics(), m.nics())
	return spec
}

// changeHardware requests the devices of m. It does not restart the VM.
func (r *vmResource) changeHardware(ctx context.Context, m *vmModel) error {
	vm, err := vms(r.client).read(ctx, m.ref())
	if err != nil {
		return fmt.Errorf("read the hardware: %w", err)
	}
	if vm == nil {
		return fmt.Errorf("%s no longer exists", m.Name)
	}
	if err := vms(r.client).patch(ctx, m.ref(), map[string]any{}, m.patchFor(vm)); err != nil {
		return fmt.Errorf("change the hardware: %w", err)
	}
	return nil
}
