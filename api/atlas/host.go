package atlas

import (
	"net/netip"
	"time"

	"freehold.dev/freehold/api/meta"
)

// Host is a machine that runs metald. It is created by joining, and removed by deleting it.
type Host = meta.Resource[HostSpec, HostStatus]

// HostSpec is the desired state of a host.
type HostSpec struct {
	Unschedulable bool `json:"unschedulable,omitempty" doc:"Place no further VMs on the host."`
	Drain         bool `json:"drain,omitempty" doc:"Move all VMs and volumes to other hosts. Implies unschedulable."`
	AllowReboot   bool `json:"allowReboot,omitempty" doc:"Let the drain reboot VMs that cannot move live, except those of tenants. It is cleared unless drain is set."`
}

// HostStatus is the observed state of a host. Ready is True while the host responds.
type HostStatus struct {
	meta.Readiness
	Registration Registration      `json:"registration,omitzero" doc:"What the host reported when it joined."`
	RegisteredAt time.Time         `json:"registeredAt,omitzero" doc:"When the host last joined, or its last difference was resolved."`
	LastPlacedAt time.Time         `json:"lastPlacedAt,omitzero" doc:"When a VM was last placed or found on the host."`
	Certificate  HostCertificate   `json:"certificate,omitzero" doc:"The host's current certificate."`
	Versions     map[string]string `json:"versions,omitempty" doc:"Software versions, keyed by component."`
	Capacity     Allocation        `json:"capacity,omitzero" doc:"What the host offers to VMs."`
	Allocated    Allocation        `json:"allocated,omitzero" doc:"What is reserved for VMs and volumes, including incoming and unknown ones."`
	UnknownVMs   []UnknownVM       `json:"unknownVMs,omitempty" doc:"VMs on the host that the server has no record of. Each has a difference, through which it can be adopted or deleted."`

	UnknownVolumes []UnknownVolume `json:"unknownVolumes,omitempty" doc:"Volumes on the host that the server does not use. Each has a difference, through which it can be adopted or deleted."`

	UnknownLoadBalancers []UnknownLoadBalancer `json:"unknownLoadBalancers,omitempty" doc:"Load balancers on the host that another server has configured. Each has a difference, through which it can be adopted or deleted."`

	Credentials HostCredentials `json:"credentials,omitzero" doc:"The CAs that the host uses, and the outcome of its last renewal."`

	Features HostFeatures `json:"features,omitzero" doc:"The optional hardware that the host can give to VMs."`

	Listeners Listeners `json:"listeners,omitzero" doc:"Where metald can be reached. All hosts close this to their guests."`
}

// ConditionDrained is present while spec.drain is set. It is True once the host has no VMs or volumes, and
// otherwise reports what the drain is waiting for.
const ConditionDrained = "Drained"

// ConditionMeshConnected is present, and False, while the mesh does not connect the host to a peer
// although both respond to the server.
const ConditionMeshConnected = "MeshConnected"

// ConditionSpaceReclaimed is present, and False, while the host has no room to merge the disk layers of
// deleted snapshots.
const ConditionSpaceReclaimed = "SpaceReclaimed"

// ReasonDrainWaiting is the reason of the Drained condition while VMs remain and none is moving.
const ReasonDrainWaiting = "Waiting"

// Registration describes how a host and the server reach each other.
type Registration struct {
	Address          netip.Addr `json:"address" doc:"The IP address at which the server and other hosts reach the host."`
	APIPort          int        `json:"apiPort" doc:"The TCP port of the Metal API."`
	CoordinationPort int        `json:"coordinationPort" doc:"The TCP port that other hosts call during a migration."`
	MeshPort         int        `json:"meshPort" doc:"The UDP port of the WireGuard mesh."`
	MeshPublicKey    string     `json:"meshPublicKey" doc:"The host's WireGuard key, in base64."`
	Architecture     string     `json:"architecture" enum:"amd64,arm64" doc:"The host's CPU architecture."`
	ServerURL        string     `json:"serverURL" doc:"The URL at which the host and its VMs reach the server."`
}

// Listeners describes where a host has last reported that metald can be reached.
type Listeners struct {
	Addresses []netip.Addr `json:"addresses,omitempty" doc:"Up to 256 of the host's addresses, on all interfaces."`
	Ports     []uint16     `json:"ports,omitempty" doc:"The ports that metald listens on."`
}

// HostCertificate identifies a host's certificate.
type HostCertificate struct {
	Fingerprint string    `json:"fingerprint" doc:"The digest of the public key, as sha256:HEX. The server accepts no other key for this host."`
	ExpiresAt   time.Time `json:"expiresAt" doc:"When the certificate expires unless the host renews it."`
}

// Allocation is an amount of CPU, memory and disk, together with a count of VMs.
type Allocation struct {
	Resources
	VirtualMachines int64 `json:"virtualMachines,omitempty" doc:"The number of VMs."`
}

// UnknownVM is a VM that the server has no record of, for example after a restore from a backup.
type UnknownVM struct {
	ID string `json:"id" doc:"The VM's ID on its host."`
	Resources
	Addresses   []netip.Addr `json:"addresses,omitempty" doc:"Its mesh and public addresses, which no other VM is given."`
	StoragePool string       `json:"storagePool,omitempty" doc:"The shared storage pool of its boot disk. Absent if the disk is on the host."`
}

// UnknownLoadBalancer is an instance of a load balancer that a host had before it joined this server.
type UnknownLoadBalancer struct {
	ID        string       `json:"id" doc:"The load balancer's ID on its hosts."`
	Addresses []netip.Addr `json:"addresses" doc:"Its mesh and public addresses, which nothing else is given."`
	Deleting  bool         `json:"deleting,omitempty" doc:"Whether it was deleted, and the host has yet to drop it."`
}

// HostToken lets one host join.
type HostToken = meta.Resource[HostTokenSpec, HostTokenStatus]

// HostTokenSpec is the desired state of a host token. The host inherits the token's labels.
type HostTokenSpec struct {
	ExpiresAt time.Time `json:"expiresAt,omitzero" doc:"When the token expires. The default is 24 hours after its creation."`
}

// HostTokenStatus is the observed state of a host token.
type HostTokenStatus struct {
	meta.Readiness
	Token string `json:"token,omitempty" doc:"The secret. It is returned only by the request that creates the token."`
	Host  string `json:"host,omitempty" doc:"The host that has used the token."`
}

// Routes that hosts call. They need no session.
const (
	JoinPath  = "/api/v1/host-join"  // POST a JoinRequest, get Certificates
	RenewPath = "/api/v1/host-renew" // POST a RenewRequest, get Certificates
)

// JoinRequest adds a host to the region. Repeating it with the same token and key is safe.
type JoinRequest struct {
	Token        string       `json:"token" doc:"The secret of a host token."`
	CSR          string       `json:"csr" doc:"A PEM certificate request whose common name is the host's name."`
	Registration Registration `json:"registration" doc:"How the server and the other hosts reach this host."`
}

// RenewRequest requests a new certificate for the key that a host joined with.
type RenewRequest struct {
	CSR         string `json:"csr" doc:"A PEM certificate request whose common name is the host's name."`
	Certificate string `json:"certificate,omitempty" doc:"The host's current PEM certificate. It lets a server that was restored from an older backup recognize the host."`
	APIPort     int    `json:"apiPort,omitempty" doc:"The TCP port of the Metal API, at which such a server examines the host."`
	Endorsement string `json:"endorsement,omitempty" doc:"A PEM certificate with which the server's CA has endorsed a successor. It tells such a server that its CA has been replaced."`
}

// Certificates is the response to a [JoinRequest] or [RenewRequest].
type Certificates struct {
	Certificate  string `json:"certificate" doc:"The host's PEM certificate."`
	CA           string `json:"ca" doc:"The PEM certificates of the CAs to trust, oldest first. There are two during a rotation."`
	Endorsements string `json:"endorsements,omitempty" doc:"The PEM certificates with which each earlier CA has endorsed its successor."`
}
