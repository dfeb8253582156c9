package agent

import "time"

const (
	// LeaseDuration is how long a granted lease lasts. The node measures it from before it sent the
	// request, on a clock that also runs while the machine is suspended.
	LeaseDuration = 45 * time.Second
	// LeaseRenewInterval is how often a node renews its leases.
	LeaseRenewInterval = 5 * time.Second
)

// LeaseRequest acquires, renews and releases the leases of replicas (POST /agent/v1/leases). After a
// request without a response, the node sends empty ones until it gets one. Otherwise a node that
// cannot hear the hub would keep leases that it cannot use.
type LeaseRequest struct {
	Leases []Lease `json:"leases,omitempty"`
}

// Lease is a node's request for the right to run one replica of a stream.
type Lease struct {
	StreamID   string `json:"stream_id"`
	ID         string `json:"id" doc:"Chosen at random by the node, which must not use it again after releasing it."`
	Generation int64  `json:"generation" doc:"The latest generation that the node has accepted."`
	Held       bool   `json:"held,omitempty" doc:"Whether the lease is still valid. If it expires before the response arrives, the node must ignore the response."`
	Release    bool   `json:"release,omitempty" doc:"Whether the node gives the lease up. All processes of the stream must have exited."`
}

// LeaseResponse has one result for each lease of the request, in the same order.
type LeaseResponse struct {
	Results []LeaseResult `json:"results"`
}

// LeaseResult is the hub's decision about a [Lease]. A refusal does not shorten an earlier grant.
type LeaseResult struct {
	Granted bool   `json:"granted"`
	Reason  string `json:"reason,omitempty" doc:"Why the lease was refused."`
}
