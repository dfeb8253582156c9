package atlas

import (
	"net/netip"

	"freehold.dev/freehold/api/meta"
)

// LoadBalancer is an address on the LAN that forwards connections to VMs. It is Ready while a host
// answers for the address and each port has a healthy VM.
type LoadBalancer = meta.Resource[LoadBalancerSpec, LoadBalancerStatus]

// LoadBalancerSpec is the desired state of a load balancer. The request that creates it fills in the address.
type LoadBalancerSpec struct {
	AddressPool    string             `json:"addressPool,omitempty" doc:"The pool to take the address from. By default, the default pool. Cannot be changed."`
	Address        netip.Addr         `json:"address,omitzero" doc:"The address. By default, any free one. Cannot be changed."`
	Network        string             `json:"network,omitempty" doc:"The routed network of the VMs, as in their spec.network.name. The default is default. Cannot be changed."`
	Selector       string             `json:"selector" doc:"A label selector for the VMs, such as app=web."`
	Ports          []LoadBalancerPort `json:"ports" doc:"The ports to forward, from 1 to 64."`
	AllowedSources []netip.Prefix     `json:"allowedSources,omitempty" doc:"Up to 50 IPv4 prefixes of the clients that may connect. By default, all may."`
	HostSelector   string             `json:"hostSelector,omitempty" doc:"A label selector for the hosts that may answer for the address."`
}

// LoadBalancerPort is a port that a load balancer forwards.
type LoadBalancerPort struct {
	Protocol    string      `json:"protocol,omitempty" enum:"tcp,udp" doc:"The protocol. The default is tcp."`
	Port        int         `json:"port" doc:"The port that clients connect to."`
	TargetPort  int         `json:"targetPort,omitempty" doc:"The port of the VMs. By default, the same."`
	HealthCheck HealthCheck `json:"healthCheck,omitzero" doc:"How to find the VMs that can serve this port."`
}

// HealthCheck tests a VM by opening a TCP connection.
type HealthCheck struct {
	Port int    `json:"port,omitempty" doc:"The TCP port to connect to. The default is the target port, where for udp the VM may also refuse the connection."`
	Path string `json:"path,omitempty" doc:"If set, an HTTP GET of this path must return a status from 200 to 399."`
}

// LoadBalancerStatus is the observed state of a load balancer.
type LoadBalancerStatus struct {
	meta.Readiness
	Host      string                 `json:"host,omitempty" doc:"The host that answers for the address."`
	Instances []LoadBalancerInstance `json:"instances,omitempty" doc:"The hosts that can answer for the address, in order of preference. They choose one among themselves."`
	Backends  []LoadBalancerBackend  `json:"backends,omitempty" doc:"The selected VMs that may be running."`
	Revision  int64                  `json:"revision,omitempty" doc:"A number that increases whenever the hosts need a new configuration."`

	SpecRevision int64 `json:"specRevision,omitempty" doc:"The revision in which the spec last changed."`
}

// LoadBalancerInstance is the part of a load balancer that runs on one host.
type LoadBalancerInstance struct {
	Host     string     `json:"host" doc:"The host's name."`
	MeshIPv4 netip.Addr `json:"meshIPv4" doc:"The source address of the connections and health checks that the VMs receive from this host."`
}

// LoadBalancerBackend is a VM behind a load balancer.
type LoadBalancerBackend struct {
	VirtualMachine string     `json:"virtualMachine" doc:"The VM's name."`
	MeshIPv4       netip.Addr `json:"meshIPv4" doc:"The address to which connections are forwarded."`
	Healthy        bool       `json:"healthy" doc:"Whether it receives connections on all ports."`
	Message        string     `json:"message,omitempty" doc:"The first health check that fails."`
}

// ReasonNoHealthyBackend is the reason of the Ready condition if a load balancer works, but a port has no healthy VM.
const ReasonNoHealthyBackend = "NoHealthyBackend"
