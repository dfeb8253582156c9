package metal

import "net/netip"

// Limits on the devices of a VM.
const (
	MaxCDDrives    = 2
	MaxBridgedNICs = 8
)

// Devices is the configurable hardware of a VM. A change takes effect at the next start. The zero value is
// a virtio disk and the routed virtio NIC.
type Devices struct {
	DiskBus     DiskBus      `json:"disk_bus,omitempty" required:"false" enum:"virtio,sata" doc:"How the boot disk is attached. The default is virtio."`
	RoutedNIC   NICModel     `json:"routed_nic,omitempty" required:"false" enum:"virtio,e1000,none" doc:"The model of the interface on the routed network. The default is virtio."`
	BridgedNICs []BridgedNIC `json:"bridged_nics,omitempty" required:"false" doc:"Up to 8 interfaces on bridges of the host. The firewall and rate limits do not apply to them."`
	CDDrives    int          `json:"cd_drives,omitempty" required:"false" minimum:"0" maximum:"2" doc:"The number of CD drives."`
	BootOrder   []BootDevice `json:"boot_order,omitempty" required:"false" doc:"The devices to boot from: disk, cdrom0 and cdrom1. The default is the disk, then the CD drives."`
	Display     bool         `json:"display,omitempty" required:"false" doc:"Add a VGA adapter and a tablet for the vnc console."`
	SecureBoot  bool         `json:"secure_boot,omitempty" required:"false" doc:"Enforce UEFI Secure Boot with Microsoft's keys. Cannot be changed."`
	TPM         bool         `json:"tpm,omitempty" required:"false" doc:"Add a TPM 2.0. Its state is kept if it is removed."`
}

// DiskBus is the way a disk is attached.
type DiskBus string

// Disk buses.
const (
	DiskVirtio DiskBus = "virtio"
	DiskSATA   DiskBus = "sata"
)

// NICModel is the hardware of a network interface.
type NICModel string

// NIC models.
const (
	NICVirtio NICModel = "virtio"
	NICE1000  NICModel = "e1000"
	NICNone   NICModel = "none" // omits the routed interface
)

// BootDevice is an entry of a boot order.
type BootDevice string

// Boot devices.
const (
	BootFromDisk     BootDevice = "disk"
	BootFromFirstCD  BootDevice = "cdrom0"
	BootFromSecondCD BootDevice = "cdrom1"
)

// BridgedNIC is a network interface on a bridge that the operator has created on the host.
type BridgedNIC struct {
	Index  int      `json:"index" required:"true" minimum:"0" maximum:"7" doc:"Unique within the VM. It determines the PCI address, from which guests derive the interface's name."`
	Bridge string   `json:"bridge" required:"true" doc:"The name of the Linux bridge."`
	VLAN   int      `json:"vlan,omitempty" required:"false" minimum:"0" maximum:"4094" doc:"The VLAN whose frames the guest sends and receives untagged. The bridge must filter VLANs."`
	MAC    string   `json:"mac" required:"true" doc:"A unicast MAC address in lowercase."`
	Model  NICModel `json:"model,omitempty" required:"false" enum:"virtio,e1000" doc:"The default is virtio."`
}

// CD is the disc in a CD drive.
type CD struct {
	Drive  int         `json:"drive" required:"true" minimum:"0" maximum:"1" doc:"The drive's number."`
	Source ImageSource `json:"source" required:"true" doc:"The ISO file."`
}

// InsertedCD is a [CD] without its URL.
type InsertedCD struct {
	Drive  int    `json:"drive" doc:"The drive's number."`
	SHA256 string `json:"sha256" doc:"The digest of the ISO file."`
}

// DeviceUpdate is the request that replaces a VM's devices and discs. Repeating it refreshes signed URLs.
type DeviceUpdate struct {
	Devices Devices    `json:"devices" required:"true" doc:"A change takes effect at the next start."`
	CDs     []CD       `json:"cds" required:"true" doc:"The discs. Other drives are empty. A change needs no restart."`
	Image   *ImageSpec `json:"image,omitempty" required:"false" doc:"Replaces the stored URLs of those files of the VM's image that have the same digests."`
}

// GuestInterface is a bridged interface as the guest agent reports it. The guest is not trusted.
type GuestInterface struct {
	MAC       string       `json:"mac" doc:"The MAC address of the interface."`
	Addresses []netip.Addr `json:"addresses" doc:"Up to 16 addresses other than link-local ones, IPv4 first."`
}

// HostFeatures is the optional hardware that a host can give to VMs.
type HostFeatures struct {
	UEFI       bool     `json:"uefi,omitempty" doc:"Whether UEFI firmware is installed."`
	SecureBoot bool     `json:"secure_boot,omitempty" doc:"Whether firmware with Secure Boot keys is installed."`
	TPM        bool     `json:"tpm,omitempty" doc:"Whether swtpm is installed."`
	Bridges    []Bridge `json:"bridges,omitempty" doc:"The host's bridges, sorted by name."`
}

// Bridge is a Linux bridge of a host.
type Bridge struct {
	Name          string `json:"name" doc:"The interface's name."`
	Up            bool   `json:"up" doc:"Whether it is up and, if it has ports other than VMs, one of those has a carrier."`
	VLANFiltering bool   `json:"vlan_filtering,omitempty" doc:"Whether it keeps VLANs apart."`
}

// VMDomain is the DNS domain in which each VM sees the names of its own [NameZone].
const VMDomain = "vm.freehold.internal"

// NameZone lists VMs that resolve each other's names. A VM belongs to the zone that has its mesh address.
type NameZone struct {
	Names []VMName `json:"names" required:"true" doc:"The VMs of one routed network."`
}

// VMName is an entry of a [NameZone].
type VMName struct {
	Name    string     `json:"name" required:"true" doc:"The name, without a domain."`
	Address netip.Addr `json:"address" required:"true" doc:"The VM's mesh address."`
}
