package hub

import "time"

// Node is a machine whose agent runs streams.
type Node struct {
	NodeID          string                   `json:"node_id" doc:"Unique name of the node."`
	State           Presence                 `json:"state" enum:"pending,online,offline" doc:"Whether the agent is reporting. A node is pending until it enrolls."`
	Since           time.Time                `json:"since" doc:"When the node entered this state."`
	Labels          map[string]string        `json:"labels" doc:"Labels from the agent, overridden by those that operators set."`
	Annotations     map[string]string        `json:"annotations,omitempty" doc:"Notes from operators. With freehold.dev/protected set to true, the server refuses to delete the node."`
	AgentVersion    string                   `json:"agent_version,omitempty" doc:"Version of freehold-agent on the node."`
	ProtocolVersion int                      `json:"protocol_version,omitempty" doc:"Agent protocol version in use."`
	Capabilities    []string                 `json:"capabilities" doc:"Features that the agent supports: benthos, process, cgroup."`
	LastReportAt    *time.Time               `json:"last_report_at,omitempty" doc:"Time of the latest report. Unset until the first report after a server restart."`
	Conditions      []NodeCondition          `json:"conditions" doc:"Problems that need an operator's attention."`
	Streams         map[ConvergenceState]int `json:"streams" doc:"Number of streams in each convergence state, excluding removed streams."`
	Unschedulable   bool                     `json:"unschedulable,omitempty" doc:"Whether the node is cordoned, and so gets no further replicas."`
	Drain           bool                     `json:"drain,omitempty" doc:"Whether the node's replicas move to other nodes. It gets no further ones."`
	Deleting        bool                     `json:"deleting" doc:"Whether deletion is waiting for the node's streams to stop."`
	CreatedAt       time.Time                `json:"created_at" doc:"When the node was registered."`

	UnconfirmedLabels []string      `json:"unconfirmed_labels,omitempty" doc:"Keys of the labels that only the agent has set. They obtain no secrets or fleet variables until an operator sets them too."`
	Values            []ValueOnNode `json:"values,omitempty" doc:"The secrets and fleet variables that match the node. Set only when a single node is read."`
}

// Presence is the connection state of a node.
type Presence string

// Values of [Presence].
const (
	PresencePending Presence = "pending" // registered but not enrolled
	PresenceOnline  Presence = "online"
	PresenceOffline Presence = "offline" // enrolled but not reporting
)

// NodeCondition describes a problem with a node.
type NodeCondition struct {
	Type     string    `json:"type" doc:"Kind of problem, such as IdentityConflict."`
	Message  string    `json:"message" doc:"Human-readable description."`
	Since    time.Time `json:"since" doc:"When the problem was first detected."`
	LastSeen time.Time `json:"last_seen" doc:"When the problem was last detected."`
}

// ConditionIdentityConflict means that two agents share an identity, typically from a cloned disk.
const ConditionIdentityConflict = "IdentityConflict"

// NodeRegistration is a request to register a node.
type NodeRegistration struct {
	NodeID               string            `json:"node_id" doc:"Unique name: 1 to 128 letters, digits, dots, underscores and hyphens."`
	Labels               map[string]string `json:"labels,omitempty" doc:"Up to 64 labels in Kubernetes syntax."`
	EnrollmentTTLSeconds int               `json:"enrollment_ttl_seconds,omitempty" doc:"Lifetime of the enrollment token. Default 900, at most 604800."`
}

// NodePatch is a request to change the labels or annotations of a node, or to cordon or drain it.
type NodePatch struct {
	Labels        map[string]*string `json:"labels,omitempty" doc:"The labels to set. A null value removes the label. Other labels are kept."`
	Annotations   map[string]*string `json:"annotations,omitempty" doc:"The annotations to set. A null value removes the annotation. Others are kept."`
	Unschedulable *bool              `json:"unschedulable,omitempty" doc:"Whether to place no further replicas on the node."`
	Drain         *bool              `json:"drain,omitempty" doc:"Whether to move the node's replicas to other nodes, and place no further ones. Other streams are not affected."`
}

// EnrollmentRequest is a request for a new enrollment token for an existing node.
type EnrollmentRequest struct {
	EnrollmentTTLSeconds int `json:"enrollment_ttl_seconds,omitempty" doc:"Lifetime of the enrollment token. Default 900, at most 604800."`
}

// NodeEnrollment is a node and its newly issued enrollment token.
type NodeEnrollment struct {
	Node
	EnrollmentToken string    `json:"enrollment_token" doc:"Single-use token for the agent. It cannot be retrieved later."`
	TokenExpiresAt  time.Time `json:"token_expires_at" doc:"When the token expires."`
	Warning         string    `json:"warning,omitempty" doc:"Names the undelivered messages that using the token on another machine would leave behind."`
}

// NodeDeletion is the response to deleting a node.
type NodeDeletion struct {
	NodeID  string `json:"node_id" doc:"Name of the node."`
	Deleted bool   `json:"deleted" doc:"Whether the node is already gone. If false, it is deleted once its streams are absent."`
}
