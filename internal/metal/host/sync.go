package host

import (
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
)

// SyncRequest is a [metalv1.Sync] with its keys parsed.
type SyncRequest struct {
	WireGuardPeers []metalv1.Peer
	Images         []metalv1.ImageSpec
	TrustedKeys    []token.Key
	Record         string
	NameZones      []metalv1.NameZone
	LoadBalancers  []metalv1.LoadBalancer

	ManagementEndpoints []metalv1.ManagementEndpoints
}

// SyncResponse is the status of the host.
type SyncResponse struct {
	Total, Available metalv1.Capacity
	VirtualMachines  []*vm.Record
	Volumes          []metalv1.Volume
	Versions         map[string]string
	Uptime           time.Duration
	Faults           []metalv1.Fault
	BlockedMerges    []string
	SilentPeers      []string
	Features         metalv1.HostFeatures
	LoadBalancers    []metalv1.LoadBalancerReport
	Listeners        metalv1.Listeners
}
