package metal

import "net/netip"

// Egress selects what a VM can reach outside its host.
type Egress string

// Egress modes.
const (
	EgressUplink Egress = "uplink" // the mesh, and the uplink through NAT or the VM's public address
	EgressMesh   Egress = "mesh"   // only the mesh
	EgressNone   Egress = "none"
)

// Interface is a VM's network interface.
type Interface struct {
	MAC string `json:"mac"`
}

// NetworkSpec is the network configuration of a VM. A zero address means that none is assigned.
type NetworkSpec struct {
	Egress      Egress     `json:"egress,omitempty" required:"false" enum:"uplink,mesh,none" default:"uplink"`
	PublicIPv4  netip.Addr `json:"public_ipv4" required:"false"`
	MeshIPv4    netip.Addr `json:"mesh_ipv4" required:"false"`
	MeshIPv6    netip.Addr `json:"mesh_ipv6" required:"false"`
	PrivateMbps int        `json:"private_mbps" required:"false" doc:"Rate limit for mesh traffic in each direction. 0 means unlimited."`
	PublicMbps  int        `json:"public_mbps" required:"false" doc:"Rate limit for all other traffic in each direction. 0 means unlimited."`
	Firewall    Firewall   `json:"firewall" required:"false"`
}

// NetworkReplacement is the request that replaces a [NetworkSpec]. Every field is required.
type NetworkReplacement struct {
	Egress      Egress     `json:"egress" required:"true" enum:"uplink,mesh,none"`
	PublicIPv4  netip.Addr `json:"public_ipv4" required:"true"`
	MeshIPv4    netip.Addr `json:"mesh_ipv4" required:"true"`
	MeshIPv6    netip.Addr `json:"mesh_ipv6" required:"true"`
	PrivateMbps int        `json:"private_mbps" required:"true" doc:"Rate limit for mesh traffic in each direction. 0 means unlimited."`
	PublicMbps  int        `json:"public_mbps" required:"true" doc:"Rate limit for all other traffic in each direction. 0 means unlimited."`
	Firewall    Firewall   `json:"firewall" required:"true"`
}

// Firewall is an allowlist. When enabled, it drops all traffic except replies and what a rule allows.
type Firewall struct {
	Enabled bool           `json:"enabled" required:"true"`
	Ingress []FirewallRule `json:"ingress" required:"true"`
	Egress  []FirewallRule `json:"egress" required:"true"`
}

// FirewallRule allows traffic to or from a set of prefixes. Protocol "icmp" includes ICMPv6.
type FirewallRule struct {
	Protocol string         `json:"protocol" required:"true" enum:"any,tcp,udp,icmp"`
	Ports    string         `json:"ports" required:"false" doc:"A port (N) or range (N-M), for tcp and udp only. Empty means all ports."`
	Prefixes []netip.Prefix `json:"prefixes" required:"true" doc:"IPv4 or IPv6 prefixes without host bits. At most 50 across all rules."`
}
