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
	MAC string `json:"mac" doc:"The MAC address that the guest sees."`
}

// NetworkSpec is the network configuration of a VM. A zero address means that none is assigned.
type NetworkSpec struct {
	Egress      Egress     `json:"egress,omitempty" required:"false" enum:"uplink,mesh,none" default:"uplink" doc:"Where the guest may connect: uplink allows outside networks and the mesh, mesh only other VMs in the region, and none nothing."`
	PublicIPv4  netip.Addr `json:"public_ipv4" required:"false" doc:"The address at which the VM is reachable on the host's uplink network. Empty means none."`
	MeshIPv4    netip.Addr `json:"mesh_ipv4" required:"false" doc:"The VM's IPv4 address in the region's mesh. Empty means none. The guest applies a change at its next start."`
	MeshIPv6    netip.Addr `json:"mesh_ipv6" required:"false" doc:"The VM's IPv6 address in the region's mesh. Empty means none. The guest applies a change at its next start."`
	PrivateMbps int        `json:"private_mbps" required:"false" doc:"Rate limit for mesh traffic in each direction. 0 means unlimited."`
	PublicMbps  int        `json:"public_mbps" required:"false" doc:"Rate limit for all other traffic in each direction. 0 means unlimited."`
	Firewall    Firewall   `json:"firewall" required:"false" doc:"The traffic that the host allows to and from the VM."`
	ReachServer bool       `json:"reach_server,omitempty" required:"false" doc:"Let the guest connect to the server that this host has joined, even if that runs on this host. The firewall still applies."`
	Failover    bool       `json:"failover,omitempty" required:"false" doc:"Disconnect the guest once the host reaches neither its caller nor the VM's shared storage pool, because another host may then take the VM over."`

	ManagementAccess bool `json:"management_access,omitempty" required:"false" doc:"Let the guest connect to the management endpoints, and to metald on this host. The firewall still applies."`
}

// NetworkReplacement is the request that replaces a [NetworkSpec]. Every field but ReachServer, Failover and ManagementAccess is required.
type NetworkReplacement struct {
	Egress      Egress     `json:"egress" required:"true" enum:"uplink,mesh,none" doc:"Where the guest may connect: uplink allows outside networks and the mesh, mesh only other VMs in the region, and none nothing."`
	PublicIPv4  netip.Addr `json:"public_ipv4" required:"true" doc:"The address at which the VM is reachable on the host's uplink network. Empty means none."`
	MeshIPv4    netip.Addr `json:"mesh_ipv4" required:"true" doc:"The VM's IPv4 address in the region's mesh. Empty means none. The guest applies a change at its next start."`
	MeshIPv6    netip.Addr `json:"mesh_ipv6" required:"true" doc:"The VM's IPv6 address in the region's mesh. Empty means none. The guest applies a change at its next start."`
	PrivateMbps int        `json:"private_mbps" required:"true" doc:"Rate limit for mesh traffic in each direction. 0 means unlimited."`
	PublicMbps  int        `json:"public_mbps" required:"true" doc:"Rate limit for all other traffic in each direction. 0 means unlimited."`
	Firewall    Firewall   `json:"firewall" required:"true" doc:"The traffic that the host allows to and from the VM."`
	ReachServer bool       `json:"reach_server,omitempty" required:"false" doc:"Let the guest connect to the server that this host has joined, even if that runs on this host. The firewall still applies."`
	Failover    bool       `json:"failover,omitempty" required:"false" doc:"Disconnect the guest once the host reaches neither its caller nor the VM's shared storage pool, because another host may then take the VM over."`

	ManagementAccess bool `json:"management_access,omitempty" required:"false" doc:"Let the guest connect to the management endpoints, and to metald on this host. The firewall still applies."`
}

// Firewall is an allowlist. When enabled, it drops all traffic except replies and what a rule allows.
type Firewall struct {
	Enabled bool           `json:"enabled" required:"true" doc:"Whether to drop all traffic except replies and what a rule allows."`
	Ingress []FirewallRule `json:"ingress" required:"true" doc:"Rules for connections to the VM. Their prefixes match the source address."`
	Egress  []FirewallRule `json:"egress" required:"true" doc:"Rules for connections from the VM. Their prefixes match the destination address. Only a prefix that is a single address opens the host itself."`
}

// FirewallRule allows traffic to or from a set of prefixes. Protocol "icmp" includes ICMPv6.
type FirewallRule struct {
	Protocol string         `json:"protocol" required:"true" enum:"any,tcp,udp,icmp" doc:"The protocol to allow. icmp includes ICMPv6."`
	Ports    string         `json:"ports" required:"false" doc:"A port (N) or range (N-M), for tcp and udp only. Empty means all ports."`
	Prefixes []netip.Prefix `json:"prefixes" required:"true" doc:"IPv4 or IPv6 prefixes without host bits. At most 50 across all rules."`
}
