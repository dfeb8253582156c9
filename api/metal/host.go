package metal

import (
	"net/netip"
	"time"
)

// Health is the response of the liveness endpoint.
type Health struct {
	Status string `json:"status" enum:"ok" doc:"Always ok."`
}

// Sync is the regional configuration that Atlas sends to a host. Each list replaces the previous one.
type Sync struct {
	WireGuardPeers []Peer       `json:"wireguard_peers" required:"true" doc:"The other hosts in the mesh."`
	Images         []ImageSpec  `json:"images" required:"true" doc:"Images to prefetch and keep, in addition to those that VMs use."`
	TrustedKeys    []TrustedKey `json:"trusted_keys" required:"true" doc:"Public keys that verify console tokens and migration grants."`
	Record         string       `json:"record,omitempty" required:"false" doc:"Text that the host stores for the caller without interpreting it."`

	NameZones []NameZone `json:"name_zones,omitempty" required:"false" doc:"The names that the host's VMs can resolve."`

	LoadBalancers []LoadBalancer `json:"load_balancers,omitempty" required:"false" doc:"The load balancers that the host runs."`

	ManagementEndpoints []ManagementEndpoints `json:"management_endpoints,omitempty" required:"false" doc:"The endpoints that the host closes to its guests."`
}

// Region is the part of the last [Sync] that a caller cannot know if its own records are out of date.
type Region struct {
	WireGuardPeers []Peer `json:"wireguard_peers" doc:"The other hosts in the mesh."`
	Record         string `json:"record,omitempty" doc:"The record of the last sync."`

	NameZones []NameZone `json:"name_zones,omitempty" doc:"The name zones of the last sync."`

	LoadBalancers []LoadBalancer `json:"load_balancers,omitempty" doc:"The load balancers of the last sync."`
}

// Peer is another host in the WireGuard mesh.
type Peer struct {
	Node            string         `json:"node" required:"true" doc:"The peer's name."`
	PublicKey       string         `json:"public_key" required:"true" doc:"The peer's WireGuard public key: 32 bytes in standard base64."`
	Endpoint        string         `json:"endpoint" required:"false" doc:"The peer's address:port. If empty, the peer must initiate the connection."`
	AllowedPrefixes []netip.Prefix `json:"allowed_prefixes" required:"true" doc:"The mesh addresses that are routed to the peer and accepted from it."`
}

// TrustedKey is an Ed25519 public key in JSON Web Key format.
type TrustedKey struct {
	ID    string `json:"kid" required:"true" doc:"The ID by which tokens refer to the key. It cannot be reused for a different key."`
	Type  string `json:"kty" required:"true" enum:"OKP" doc:"The JSON Web Key type."`
	Curve string `json:"crv" required:"true" enum:"Ed25519" doc:"The key's curve."`
	X     string `json:"x" required:"true" doc:"The 32-byte public key in unpadded base64url."`
}

// HostReport is the response to a [Sync].
type HostReport struct {
	Capacity        HostCapacity `json:"capacity" doc:"What the host can allocate to VMs."`
	VirtualMachines []VMReport   `json:"virtual_machines" doc:"A summary of each VM on the host."`
	Volumes         []Volume     `json:"volumes,omitempty" doc:"The volumes on the host, without their manifests."`
	Host            HostInfo     `json:"host" doc:"The host's software versions and uptime."`
	Faults          []Fault      `json:"faults,omitempty" doc:"What keeps the host from running VMs properly, such as a full disk or an uplink that is down. Absent if there is nothing."`
	SilentPeers     []string     `json:"silent_peers,omitempty" doc:"The mesh peers that have sent nothing, or have had no session, for a minute. An idle link can be silent in one direction, so it is broken only if both hosts list each other."`

	BlockedMerges []string `json:"blocked_merges,omitempty" doc:"The IDs of the VMs whose unneeded disk layers the host has no room to merge."`

	Features HostFeatures `json:"features,omitzero" required:"false" doc:"The optional hardware that the host can give to VMs."`

	LoadBalancers []LoadBalancerReport `json:"load_balancers,omitempty" doc:"The state of each load balancer on the host."`

	Listeners Listeners `json:"listeners,omitzero" required:"false" doc:"Where the host can be reached, so that other hosts can close that to their guests."`

	Credentials *HostCredentials `json:"credentials,omitempty" doc:"The host's certificate and CAs. Absent unless it has joined a server."`
}

// HostCredentials describes the certificate and the CAs that a host is using.
type HostCredentials struct {
	Trusted        []string  `json:"trusted" doc:"The fingerprints of the CAs that the host trusts, oldest first."`
	Issuer         string    `json:"issuer,omitempty" doc:"The fingerprint of the trusted CA that issued the host's certificate."`
	ExpiresAt      time.Time `json:"expires_at" doc:"When that certificate expires."`
	OldConnections int       `json:"old_connections,omitempty" doc:"The number of open connections from other hosts whose CA is no longer trusted."`
	RenewalError   string    `json:"renewal_error,omitempty" doc:"Why the last renewal failed."`
}

// CredentialsRenewal asks a host to get its certificate and CAs from the server that it has joined.
type CredentialsRenewal struct {
	CloseOldConnections bool `json:"close_old_connections,omitempty" required:"false" doc:"Also close the connections from other hosts whose CA is no longer trusted."`
}

// HostCapacity is a host's allocatable capacity and the part of it that is not reserved.
type HostCapacity struct {
	Total     Capacity `json:"total" doc:"The capacity for VMs, after subtracting the host's own reserves."`
	Available Capacity `json:"available" doc:"The part of the total that is not reserved."`
}

// Capacity is an amount of host resources.
type Capacity struct {
	CPUMillicores       int64 `json:"cpu_millicores" doc:"CPU in thousandths of a CPU. It can be oversubscribed."`
	MemoryMiB           int64 `json:"memory_mib" doc:"Memory in MiB."`
	StorageMiB          int64 `json:"storage_mib" doc:"Disk space in MiB."`
	VirtualMachineCount int64 `json:"virtual_machine_count" doc:"The number of VMs."`
}

// HostInfo describes a host's software.
type HostInfo struct {
	Versions map[string]string `json:"versions" doc:"Software versions, keyed by component."`
	Uptime   string            `json:"uptime" doc:"Time since metald started, such as 1h2m3s."`
}

// VMReport summarizes a VM.
type VMReport struct {
	ID         string   `json:"id" doc:"The VM's ID, which the caller chose when creating it."`
	Generation int64    `json:"generation" doc:"The desired generation."`
	Observed   Observed `json:"observed" doc:"The state that the host last observed."`

	ManifestSequence int64 `json:"manifest_sequence,omitempty" doc:"The sequence number of the VM's manifest, if it has one."`
}
