package metal

import "net/netip"

// Health is the response of the liveness endpoint.
type Health struct {
	Status string `json:"status" enum:"ok"`
}

// Sync is the regional configuration that Atlas sends to a host. Each list replaces the previous one.
type Sync struct {
	WireGuardPeers []Peer       `json:"wireguard_peers" required:"true" doc:"The other hosts in the mesh."`
	Images         []ImageSpec  `json:"images" required:"true" doc:"Images to prefetch and keep, in addition to those that VMs use."`
	TrustedKeys    []TrustedKey `json:"trusted_keys" required:"true" doc:"Public keys that verify console tokens and migration grants."`
}

// Peer is another host in the WireGuard mesh.
type Peer struct {
	Node            string         `json:"node" required:"true"`
	PublicKey       string         `json:"public_key" required:"true"`
	Endpoint        string         `json:"endpoint" required:"false" doc:"The peer's address:port. If empty, the peer must initiate the connection."`
	AllowedPrefixes []netip.Prefix `json:"allowed_prefixes" required:"true"`
}

// TrustedKey is an Ed25519 public key in JSON Web Key format.
type TrustedKey struct {
	ID    string `json:"kid" required:"true"`
	Type  string `json:"kty" required:"true" enum:"OKP"`
	Curve string `json:"crv" required:"true" enum:"Ed25519"`
	X     string `json:"x" required:"true" doc:"The 32-byte public key in unpadded base64url."`
}

// HostReport is the response to a [Sync].
type HostReport struct {
	Capacity        HostCapacity `json:"capacity"`
	VirtualMachines []VMReport   `json:"virtual_machines"`
	Host            HostInfo     `json:"host"`
}

// HostCapacity is a host's allocatable capacity and the part of it that is not reserved.
type HostCapacity struct {
	Total     Capacity `json:"total"`
	Available Capacity `json:"available"`
}

// Capacity is an amount of host resources.
type Capacity struct {
	CPUMillicores       int64 `json:"cpu_millicores"`
	MemoryMiB           int64 `json:"memory_mib"`
	StorageMiB          int64 `json:"storage_mib"`
	VirtualMachineCount int64 `json:"virtual_machine_count"`
}

// HostInfo describes a host's software.
type HostInfo struct {
	Versions map[string]string `json:"versions" doc:"Software versions, keyed by component."`
	Uptime   string            `json:"uptime" doc:"Time since metald started, such as 1h2m3s."`
}

// VMReport summarizes a VM.
type VMReport struct {
	ID         string   `json:"id"`
	Generation int64    `json:"generation" doc:"The desired generation."`
	Observed   Observed `json:"observed"`
}
