package hub

import (
	"maps"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// NodeSpec controls the placement of replicas on a node; see [hubv1.NodePatch].
type NodeSpec struct {
	Unschedulable bool `json:"unschedulable,omitempty"`
	Drain         bool `json:"drain,omitempty"`
}

// Timing of the agent protocol.
const (
	// OfflineAfter is the heartbeat timeout.
	OfflineAfter = 45 * time.Second
	// EnrollmentTTL is the default lifetime of an enrollment token.
	EnrollmentTTL = 15 * time.Minute
	// MaxEnrollmentTTL is the maximum lifetime of an enrollment token.
	MaxEnrollmentTTL = 7 * 24 * time.Hour
	// SessionTTL is the lifetime of an agent session.
	SessionTTL = time.Hour
)

// NodeStatus is the stored state of a node. Heartbeats do not update it.
type NodeStatus struct {
	Presence hubv1.Presence `json:"presence"`
	Since    time.Time      `json:"since"`
	// Connecting is set from an enrollment until the first report, for at most [OfflineAfter]. The node is
	// offline meanwhile, but that is not a fault.
	Connecting bool `json:"connecting,omitempty"`

	AgentVersion    string   `json:"agent_version,omitempty"`
	ProtocolVersion int      `json:"protocol_version,omitempty"`
	Capabilities    []string `json:"capabilities,omitempty"`
	// AgentLabels are sent by the agent at enrollment. The node's own labels override them.
	AgentLabels map[string]string `json:"agent_labels,omitempty"`

	// Boot is the latest boot that opened a session. BootFirstSeenAt is when it was first seen.
	Boot            Boot      `json:"boot"`
	BootFirstSeenAt time.Time `json:"boot_first_seen_at,omitzero"`

	Enrollment *Enrollment `json:"enrollment,omitempty"`
	// Credential is nil until the node enrolls.
	Credential *Credential           `json:"credential,omitempty"`
	Conditions []hubv1.NodeCondition `json:"conditions,omitempty"`
}

// SetBoot records boot as the node's latest.
func (n *NodeStatus) SetBoot(boot Boot, at time.Time) {
	if n.Boot != boot {
		n.Boot, n.BootFirstSeenAt = boot, at
	}
}

// Boot identifies one run of an agent process.
type Boot struct {
	// ID is generated randomly at startup.
	ID string `json:"boot_id,omitempty"`
	// Seq is a counter on the node's disk that is incremented at startup.
	Seq int64 `json:"boot_seq,omitempty"`
}

// Enrollment is the stored record of an enrollment token.
type Enrollment struct {
	// Hash is the hex-encoded SHA-256 of the token.
	Hash      string    `json:"hash"`
	ExpiresAt time.Time `json:"expires_at"`
	// NonExpiring means that the token has no expiry yet. Its first use clears this field and sets
	// ExpiresAt.
	NonExpiring bool `json:"non_expiring,omitempty"`
	// UsedBy is the public key that redeemed the token. Only that key may use it again.
	UsedBy string `json:"used_by,omitempty"`
	// NodeToken is the name of the node token that created the node, if any.
	NodeToken string `json:"node_token,omitempty"`
}

// Redeemed reports whether publicKey has redeemed the token with the given hash. It is false for nil.
func (e *Enrollment) Redeemed(hash, publicKey string) bool {
	return e != nil && e.Hash == hash && e.UsedBy == publicKey
}

// Cursor identifies the latest report of a node.
type Cursor struct {
	Boot      Boot  `json:"boot"`
	ReportSeq int64 `json:"report_seq"`
}

// Credential is the public key that a node enrolled with.
type Credential struct {
	// ID changes with each enrollment, which revokes earlier sessions and refresh credentials.
	ID string `json:"id"`
	// PublicKey is a base64-encoded Ed25519 key.
	PublicKey  string    `json:"public_key"`
	EnrolledAt time.Time `json:"enrolled_at"`
}

// Nodes is the store type of nodes, which are named by node ID.
var Nodes = store.Type[NodeSpec, NodeStatus]{Kind: store.Kind{Name: "hubnode", Version: 1}}

// Node is a stored node.
type Node = store.Resource[NodeSpec, NodeStatus]

// NodeLabels returns the labels that the agent sent at enrollment, overridden by the node's own.
func NodeLabels(n *Node) map[string]string {
	labels := map[string]string{}
	maps.Copy(labels, n.Status.AgentLabels)
	maps.Copy(labels, n.Labels)
	return labels
}

// NodeFinalizer delays the deletion of a node until its streams are absent.
const NodeFinalizer = "freehold.dev/streams"
