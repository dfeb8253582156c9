package metal

import "net/netip"

// Limits of load balancers.
const (
	MaxLoadBalancers     = 500 // on one host
	MaxLoadBalancerPorts = 64
)

// LoadBalancer is one host's instance of a load balancer. The instances elect one that answers for the address.
type LoadBalancer struct {
	ID             string             `json:"id" required:"true" doc:"Identifies the load balancer. It is the same on all hosts."`
	Revision       int64              `json:"revision" required:"true" doc:"A number that the host reports once it has applied this configuration."`
	Address        netip.Addr         `json:"address" required:"true" doc:"The IPv4 address on the host's uplink network that clients connect to."`
	MeshIPv4       netip.Addr         `json:"mesh_ipv4" required:"true" doc:"This instance's address in the mesh."`
	Instances      []netip.Addr       `json:"instances" required:"true" doc:"The mesh addresses of all instances, including this one, in order of preference."`
	Ports          []LoadBalancerPort `json:"ports" required:"true" doc:"The ports to forward."`
	Backends       []netip.Addr       `json:"backends,omitempty" required:"false" doc:"The IPv4 mesh addresses of the VMs."`
	AllowedSources []netip.Prefix     `json:"allowed_sources,omitempty" required:"false" doc:"The IPv4 prefixes of the clients that may connect. Empty means all."`
	Record         string             `json:"record,omitempty" required:"false" doc:"Text that the host stores for the caller without interpreting it."`
}

// LoadBalancerPort is a port that a load balancer forwards.
type LoadBalancerPort struct {
	Protocol   string `json:"protocol" required:"true" enum:"tcp,udp" doc:"The protocol."`
	Port       uint16 `json:"port" required:"true" doc:"The port that clients connect to."`
	TargetPort uint16 `json:"target_port" required:"true" doc:"The port of the backends."`
	CheckPort  uint16 `json:"check_port,omitempty" required:"false" doc:"The TCP port on which a healthy backend accepts connections. With 0, it need only accept or refuse TCP connections on target_port."`
	CheckPath  string `json:"check_path,omitempty" required:"false" doc:"If set, an HTTP GET of this path on check_port must return a status from 200 to 399."`
}

// LoadBalancerReport is the state of a [LoadBalancer].
type LoadBalancerReport struct {
	ID           string        `json:"id" doc:"The load balancer's ID."`
	Revision     int64         `json:"revision" doc:"The last revision that the host has applied, and whose backends it has checked."`
	Active       bool          `json:"active" doc:"Whether this host answers for the address."`
	Term         uint64        `json:"term" doc:"Of two active instances, the one with the higher term took the address later."`
	FailedChecks []FailedCheck `json:"failed_checks,omitempty" doc:"The backends that receive no new connections on a port."`
	Error        *Fault        `json:"error,omitempty" doc:"Why this instance cannot serve."`
}

// FailedCheck is the result of a backend's health check for a port.
type FailedCheck struct {
	Protocol string     `json:"protocol" doc:"The port's protocol."`
	Port     uint16     `json:"port" doc:"The port that clients connect to."`
	Backend  netip.Addr `json:"backend" doc:"The backend's address."`
	Message  string     `json:"message" doc:"Why the check failed."`
}
