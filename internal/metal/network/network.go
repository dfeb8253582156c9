// Package network defines and validates VM network attachments. Package linux implements them.
package network

import (
	"errors"
	"net/netip"

	metalv1 "freehold.dev/freehold/api/metal"
)

var (
	// ErrInvalidPeers means that a list of mesh peers is malformed or has conflicting entries.
	ErrInvalidPeers = errors.New("invalid peers")
	// ErrAddressInUse means that another VM on this host has the address.
	ErrAddressInUse = errors.New("address already in use by another virtual machine on this host")
	// ErrUplinkDown means that the host cannot ask the LAN whether a public address is unused.
	ErrUplinkDown = errors.New("cannot check that the public address is unused while the host's uplink is down")
)

// ConflictError means that a public address belongs to something other than a VM on this host.
type ConflictError struct {
	Address netip.Addr
	// Owner describes what has the address.
	Owner string
}

func (e *ConflictError) Error() string {
	return "the public address " + e.Address.String() + " is in use by " + e.Owner
}

// Fault returns the error as the API reports it.
func (e *ConflictError) Fault() metalv1.Fault {
	return metalv1.Fault{Code: metalv1.CodeConflict, Reason: metalv1.ReasonAddressInUse, Address: e.Address, Message: e.Error()}
}

// FilterError means that the operator's tc configuration of a link keeps the host's own filters from running first.
type FilterError struct {
	Link string
	// Obstacle describes what the link has, and Remedy what to do about it.
	Obstacle, Remedy string
}

func (e *FilterError) Error() string { return e.Link + " has " + e.Obstacle + "; " + e.Remedy }

// IsAddressUnavailable reports whether err means that the host cannot claim an address for now.
func IsAddressUnavailable(err error) bool {
	_, taken := errors.AsType[*ConflictError](err)
	_, cannotFilter := errors.AsType[*FilterError](err)
	return taken || cannotFilter || errors.Is(err, ErrAddressInUse) || errors.Is(err, ErrUplinkDown)
}

// Reserved ranges, which cannot be used for mesh or public addresses.
var (
	// PrivateIPv4 and PrivateIPv6 are identical in every VM. The gateway has the first host address
	// and the guest the second.
	PrivateIPv4 = netip.MustParsePrefix("198.18.0.0/30")
	PrivateIPv6 = netip.MustParsePrefix("fd5e:1f0e:ffff::/64")
	// LinkIPv4 and LinkIPv6 are used only on the veth pairs between the host and VM namespaces.
	LinkIPv4 = netip.MustParsePrefix("240.0.0.0/4")
	LinkIPv6 = netip.MustParsePrefix("fd5e:1f0e::/32")
	// MetadataIPv4 is the address of the metadata service.
	MetadataIPv4 = netip.MustParseAddr("169.254.169.254")
)

// Attachment is the desired network of one VM.
type Attachment struct {
	// ID is the VM ID. Slot is the VM's stable number, unique on this host.
	ID   string
	Slot int
	MAC  string
	// UID owns the tap device.
	UID  int
	Spec metalv1.NetworkSpec
	// Standby prepares the namespace, but the host neither routes nor announces the VM's addresses,
	// because the VM may be running on another host.
	Standby bool
	// Probe makes the host check that nothing else on the LAN has the public address, unless the slot
	// has it already. If something does, the error is a [*ConflictError] and nothing is changed.
	Probe bool
	// Epoch is positive if the boot disk is shared, and increases with each failover. The host stops using the public
	// address or a bridged NIC once another host claims it on behalf of the same VM with a higher epoch.
	Epoch int

	// Bridged are the interfaces on bridges of the host.
	Bridged []metalv1.BridgedNIC

	// Forwarding, if set, makes the attachment a load balancer, which has no guest, MAC or UID.
	Forwarding *Forwarding
}

// MaxConnections limits how many tracked connections a live migration transfers, because the guest
// stays paused while they are transferred.
const MaxConnections = 8192

// Connection is a tracked connection of a VM. It is sent to other hosts as JSON.
type Connection struct {
	// Protocol is the IP protocol number.
	Protocol uint8 `json:"protocol"`
	// Guest is the local end as the guest sees it, and External as the remote end sees it.
	Guest    netip.AddrPort `json:"guest"`
	External netip.AddrPort `json:"external"`
	Remote   netip.AddrPort `json:"remote"`
	// TimeoutSeconds is how long it stays tracked without traffic.
	TimeoutSeconds uint32 `json:"timeout_seconds"`
}

// Link has the tap devices to which QEMU attaches.
type Link struct {
	// Namespace is the path of the network namespace.
	Namespace string
	Tap       string
	MTU       int
	Guest     GuestConfig

	// BridgedTaps has the tap devices of the bridged interfaces by index. They are in HostNamespace,
	// a path that is valid while this process runs.
	BridgedTaps   [metalv1.MaxBridgedNICs]string
	HostNamespace string
}

// GuestConfig is the configuration of the guest's interface. It is stored in the VM's record.
type GuestConfig struct {
	MAC string `json:"mac"`
	MTU int    `json:"mtu"`
	// Addresses are the private addresses, followed by any mesh addresses.
	Addresses []netip.Prefix `json:"addresses"`
	Gateways  []netip.Addr   `json:"gateways"`
	// Routes excludes the default routes.
	Routes []Route      `json:"routes"`
	DNS    []netip.Addr `json:"dns"`
	// Search has the domains in which the guest looks for short names.
	Search []string `json:"search,omitempty"`
}

// Route is a static route in the guest.
type Route struct {
	To  netip.Prefix `json:"to"`
	Via netip.Addr   `json:"via"`
	// Source is the optional preferred source address.
	Source netip.Addr `json:"source"`
}
