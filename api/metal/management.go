package metal

import "net/netip"

// ManagementEndpoints is a set of ports, at each of a set of addresses, that is closed to guests.
type ManagementEndpoints struct {
	Addresses []netip.Addr `json:"addresses" required:"true" doc:"IPv4 and IPv6 addresses."`
	TCP       []uint16     `json:"tcp,omitempty" required:"false" doc:"TCP ports."`
	UDP       []uint16     `json:"udp,omitempty" required:"false" doc:"UDP ports."`
}

// Listeners describes where metald can be reached.
type Listeners struct {
	Addresses []netip.Addr `json:"addresses,omitempty" doc:"The host's addresses on all interfaces, except loopback and link-local ones."`
	Ports     []uint16     `json:"ports,omitempty" doc:"The ports that metald listens on."`
}
