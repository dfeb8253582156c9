package atlas

import (
	"net/netip"

	"freehold.dev/freehold/api/meta"
)

// Hardware is the virtual hardware of a VM. A change takes effect at the next start.
type Hardware struct {
	Firmware   string   `json:"firmware,omitempty" enum:"bios,uefi" doc:"The default is uefi with secureBoot, and otherwise what the image or the first CD needs. Cannot be changed."`
	SecureBoot bool     `json:"secureBoot,omitempty" doc:"Enforce UEFI Secure Boot with Microsoft's keys. Cannot be changed."`
	TPM        bool     `json:"tpm,omitempty" doc:"Add a TPM 2.0. Snapshots and backups include its state."`
	DiskBus    string   `json:"diskBus,omitempty" enum:"virtio,sata" doc:"How the boot disk is attached. The default is the image's, or virtio."`
	NICModel   string   `json:"nicModel,omitempty" enum:"virtio,e1000" doc:"The model of the network interfaces that name none. The default is the image's, or virtio."`
	Display    string   `json:"display,omitempty" enum:"vga,none" doc:"The adapter for the graphical console. The default is vga, unless the image boots a kernel directly or the VM belongs to a tenant."`
	BootOrder  []string `json:"bootOrder,omitempty" doc:"The devices to boot from: disk, cdrom0 and cdrom1. The default is the disk, then the CD drives, so that an installer runs only until the disk is bootable."`
}

// Values of [Hardware.Display].
const (
	DisplayVGA  = "vga"
	DisplayNone = "none"
)

// CDROM is a CD drive.
type CDROM struct {
	Image string `json:"image,omitempty" doc:"The ISO image in the drive. Remove it to eject the disc."`
}

// NIC is an interface of a VM on a bridged [Network].
type NIC struct {
	Network string `json:"network" doc:"The bridged network."`
	Model   string `json:"model,omitempty" enum:"virtio,e1000" doc:"The default is hardware.nicModel."`
	MAC     string `json:"mac,omitempty" doc:"The MAC address. By default the server chooses one, which never changes."`
}

// NICStatus is the observed state of a [NIC].
type NICStatus struct {
	Network   string       `json:"network" doc:"The bridged network."`
	Index     int          `json:"index" doc:"Determines the interface's PCI address. It stays the same when other interfaces are removed."`
	MAC       string       `json:"mac" doc:"The MAC address."`
	Addresses []netip.Addr `json:"addresses,omitempty" doc:"The addresses that the guest agent reports, IPv4 first."`
}

// CopiedNIC is a [NIC] in a snapshot or backup.
type CopiedNIC struct {
	Network string `json:"network" doc:"The bridged network."`
	Model   string `json:"model,omitempty" enum:"virtio,e1000" doc:"The default is hardware.nicModel."`
	Index   int    `json:"index" doc:"Determines the interface's PCI address, which a clone keeps."`
}

// Network connects VMs to a LAN through a bridge that the operator has created on the hosts. Only an
// administrator can define one. It is Ready while a host can provide it.
type Network = meta.Resource[NetworkSpec, NetworkStatus]

// NetworkSpec is the desired state of a bridged network. It cannot be changed.
type NetworkSpec struct {
	Bridge string `json:"bridge" doc:"The name of the Linux bridge, which is the same on each host."`
	VLAN   int    `json:"vlan,omitempty" doc:"The VLAN, from 1 to 4094, whose frames guests send and receive untagged. The bridge must filter VLANs."`
}

// NetworkStatus is the observed state of a bridged network.
type NetworkStatus struct {
	meta.Readiness
	Hosts []string `json:"hosts,omitempty" doc:"The hosts that can provide the network. Its VMs run only there."`
}

// HostFeatures is the optional hardware that a host can give to VMs.
type HostFeatures struct {
	UEFI       bool     `json:"uefi,omitempty" doc:"Whether UEFI firmware is installed."`
	SecureBoot bool     `json:"secureBoot,omitempty" doc:"Whether firmware with Secure Boot keys is installed."`
	TPM        bool     `json:"tpm,omitempty" doc:"Whether swtpm is installed."`
	Bridges    []Bridge `json:"bridges,omitempty" doc:"The host's bridges."`
}

// Bridge is a Linux bridge of a host.
type Bridge struct {
	Name          string `json:"name" doc:"The interface's name."`
	Up            bool   `json:"up" doc:"Whether it can carry traffic."`
	VLANFiltering bool   `json:"vlanFiltering,omitempty" doc:"Whether it keeps VLANs apart."`
}
