// Package agent defines the wire types of the protocol between a node's agent and the hub
// (/agent/v1). Import it as agentv1.
package agent

import (
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

// The range of protocol versions that the hub accepts. Agents send ProtocolVersion.
const (
	ProtocolVersion    = 3
	MinProtocolVersion = 3
)

const (
	// HeartbeatInterval is how often an agent reports when nothing changes.
	HeartbeatInterval = 15 * time.Second
	// FullReportInterval is how often an agent sends an unsolicited full report. It bounds how long
	// a delayed report can leave the hub with stale state.
	FullReportInterval = 10 * time.Minute
)

// EnrollRequest binds a node to the agent's key (POST /agent/v1/enroll). It can be retried with the
// same token and key until the token expires.
type EnrollRequest struct {
	NodeID          string            `json:"node_id"`
	EnrollmentToken string            `json:"enrollment_token"`
	ProtocolVersion int               `json:"protocol_version"`
	AgentVersion    string            `json:"agent_version"`
	PublicKey       string            `json:"public_key" doc:"Base64-encoded Ed25519 public key."`
	Labels          map[string]string `json:"labels,omitempty"`
	Capabilities    []string          `json:"capabilities,omitempty" doc:"Features that the agent supports: benthos, process, cgroup."`
	BootID          string            `json:"boot_id"`
	BootSeq         int64             `json:"boot_seq"`

	PreviousKey string `json:"previous_key,omitempty" doc:"The public key of the agent's previous enrollment, if it keeps the streams of that enrollment."`
	Signature   string `json:"signature,omitempty" doc:"Required with a node token, and to retry: the base64-encoded signature of the join statement."`
}

// EnrollResponse carries the credentials of a newly enrolled node.
type EnrollResponse struct {
	Session
	RefreshCredential string `json:"refresh_credential" doc:"Renews sessions, together with the node's key, until the node is re-enrolled or deleted."`
}

// Session holds the bearer token for all requests except enrollment and renewal.
type Session struct {
	SessionToken string    `json:"session_token"`
	ExpiresAt    time.Time `json:"expires_at"`
	// ExpiresIn is the lifetime in seconds, which does not depend on the node's clock.
	ExpiresIn int `json:"expires_in"`
	// NewRefreshCredential replaces the agent's refresh credential if [SessionRequest.PendingKey] was accepted.
	NewRefreshCredential string `json:"new_refresh_credential,omitempty"`
}

// SessionRequest renews a session (POST /agent/v1/session). Without Challenge and Signature, the
// hub responds 401 with details.challenge. Signature is the base64-encoded signature of
// [SessionStatement].
type SessionRequest struct {
	NodeID            string   `json:"node_id"`
	RefreshCredential string   `json:"refresh_credential"`
	BootID            string   `json:"boot_id"`
	BootSeq           int64    `json:"boot_seq"`
	ProtocolVersion   int      `json:"protocol_version"`
	AgentVersion      string   `json:"agent_version"`
	Capabilities      []string `json:"capabilities,omitempty"`
	Challenge         string   `json:"challenge,omitempty"`
	Signature         string   `json:"signature,omitempty"`
	// UptimeMS is the age of this boot, or 0 if it is unknown. It tells a restored disk from a clone.
	UptimeMS int64 `json:"uptime_ms,omitempty"`
	// PendingKey is the public key of an enrollment whose response the agent never got. If it is the node's
	// current key and has made Signature, RefreshCredential may be from an earlier enrollment of the node.
	PendingKey string `json:"pending_key,omitempty"`
}

// Report carries a node's observed state (POST /agent/v1/reports). ReportSeq increases within a
// boot, which is one run of the agent process. A full report lists every stream, including
// tombstones; other reports list only changes and metrics. A boot's first report must be full.
type Report struct {
	BootID    string          `json:"boot_id"`
	BootSeq   int64           `json:"boot_seq"`
	ReportSeq int64           `json:"report_seq"`
	Full      bool            `json:"full,omitempty"`
	Streams   []StreamReport  `json:"streams,omitempty"`
	Attempts  []AttemptReport `json:"attempts,omitempty"`
}

// StreamReport is the state of one stream.
type StreamReport struct {
	StreamID             string                  `json:"stream_id"`
	State                hubv1.State             `json:"state"`
	Generation           int64                   `json:"generation"`
	Target               hubv1.StreamTarget      `json:"target,omitzero" doc:"What the node accepted as the generation. A hub restored from a backup may reuse generations."`
	ConfigVersion        string                  `json:"config_version,omitempty"`
	ConfigDigest         string                  `json:"config_digest,omitempty" doc:"Digest of the content in use. A hub restored from a backup may reuse config version names."`
	Leased               bool                    `json:"leased,omitempty" doc:"Whether the node runs the stream only under a lease."`
	CompletedActions     []string                `json:"completed_actions,omitempty"`
	InterruptedActions   []string                `json:"interrupted_actions,omitempty"`
	Error                *hubv1.Failure          `json:"error,omitempty"`
	Metrics              *hubv1.Metrics          `json:"metrics,omitempty"`
	HealthyConfigVersion string                  `json:"healthy_config_version,omitempty"`
	Probation            bool                    `json:"probation,omitempty"`
	Conditions           []hubv1.StreamCondition `json:"conditions,omitempty"`

	// Backlog stands in for that of Metrics while the stream has no run.
	Backlog hubv1.Backlog `json:"backlog,omitzero"`
}

// AttemptReport is the progress of a command: acknowledged (stored durably; repeated while it
// runs), succeeded or failed. The hub ignores reports for attempts that have ended.
type AttemptReport struct {
	AttemptID string             `json:"attempt_id"`
	State     hubv1.AttemptState `json:"state"`
	Failure   *hubv1.Failure     `json:"failure,omitempty"`
}

// ReportResponse acknowledges a report.
type ReportResponse struct {
	AcceptedSeq  int64 `json:"accepted_seq"`
	FullRequired bool  `json:"full_required"`
}

// Cursor orders the reports of a node.
type Cursor struct {
	BootSeq   int64 `json:"boot_seq"`
	ReportSeq int64 `json:"report_seq"`
}

// Before reports whether c is older than o.
func (c Cursor) Before(o Cursor) bool {
	if c.BootSeq != o.BootSeq {
		return c.BootSeq < o.BootSeq
	}
	return c.ReportSeq < o.ReportSeq
}

// Commands is the response to the long poll (GET /agent/v1/commands?wait=30s).
type Commands struct {
	Commands     []Command `json:"commands"`
	FullRequired bool      `json:"full_required"`
	Requests     []Request `json:"requests,omitempty"`
	// ValuesTag identifies the secrets and variables that the node should have. If it has changed, or
	// ValuesDue is set, the node sends a [ValuesRequest] before it accepts the commands.
	ValuesTag string `json:"values_tag,omitempty"`
	ValuesDue bool   `json:"values_due,omitempty"`
}

// Command instructs the node to apply a generation of a stream.
type Command struct {
	AttemptID     string      `json:"attempt_id"`
	IntentID      string      `json:"intent_id"`
	StreamID      string      `json:"stream_id"`
	Generation    int64       `json:"generation"`
	State         hubv1.State `json:"state"`
	ConfigVersion string      `json:"config_version,omitempty"`
	// Digest of the config version's content.
	Digest string `json:"digest,omitempty"`
	// Leased means that the stream may run only under a [Lease].
	Leased bool `json:"leased,omitempty"`
	// ActionID requests a restart, which the node runs at most once.
	ActionID  string    `json:"action_id,omitempty"`
	ExpiresAt time.Time `json:"expires_at"`
	// ExpiresInMS is measured from receipt, on the node's monotonic clock.
	ExpiresInMS int64 `json:"expires_in_ms"`
	// Completed means that the config version is a job that has already run to its end.
	Completed bool `json:"completed,omitempty"`
	// RolledBackFrom is the version that the latest rollback replaced. The node must not fall back to it.
	RolledBackFrom string `json:"rolled_back_from,omitempty"`
}

// Request asks the node to read or change data that the hub does not store. The node may respond by posting a
// [Response] to /agent/v1/requests/{request_id}.
type Request struct {
	RequestID string `json:"request_id"`
	// Kind, such as [RequestLogs], determines which of the fields after StreamID apply.
	Kind     string `json:"kind"`
	StreamID string `json:"stream_id"`
	// After is the cursor to resume from. Zero selects the last Limit lines, or the first dead letters.
	After int64 `json:"after"`
	Limit int   `json:"limit"`
	// WaitMS is how long to wait for a line when there is none.
	WaitMS int64 `json:"wait_ms"`
	// ID selects a dead letter, and Offset the first byte of its content.
	ID     int64 `json:"id,omitempty"`
	Offset int64 `json:"offset,omitempty"`
	// Selection is what to replay or purge.
	Selection hubv1.MessageSelection `json:"selection,omitzero"`
}

// Kinds of a [Request].
const (
	RequestLogs   = "logs"   // a range of the stream's log
	RequestConfig = "config" // the config that the node has accepted for the stream, which the hub has lost

	RequestDeadLetters = "dead_letters" // a page of dead letters
	RequestDeadLetter  = "dead_letter"  // one dead letter, with a part of its content
	RequestReplay      = "replay"       // move dead letters to the buffer
	RequestPurge       = "purge"        // delete dead letters
	RequestPurgeBuffer = "purge_buffer" // delete buffered messages
)

// Response is a node's response to a [Request].
type Response struct {
	Lines []hubv1.LogLine `json:"lines"`
	// Next is the cursor after the last line. Cursors are never reused, even across agent restarts.
	Next int64 `json:"next"`
	// Config is set for [RequestConfig].
	Config *ConfigContent `json:"config,omitempty"`
	// DeadLetters is the result of [RequestDeadLetters].
	DeadLetters hubv1.DeadLetterList `json:"dead_letters,omitzero"`
	// DeadLetter is the result of [RequestDeadLetter], or nil if it does not exist.
	DeadLetter *hubv1.DeadLetter `json:"dead_letter,omitempty"`
	// Change is what a replay or purge did, even if Error is set.
	Change hubv1.BacklogChange `json:"change,omitzero"`
	// Error is set if the data is unavailable, for example because the stream does not exist.
	Error string `json:"error,omitempty"`
}

// ConfigContent is the response to GET /agent/v1/config-versions/{id}.
type ConfigContent struct {
	ConfigVersion string       `json:"config_version"`
	Engine        hubv1.Engine `json:"engine"`
	Digest        string       `json:"digest"`
	Content       string       `json:"content"`
}

// Error codes of the agent API, in addition to those of the operator API.
const (
	CodeEnrollmentRefused   = "enrollment_refused"   // the token is invalid, expired or already used
	CodeStaleReport         = "stale_report"         // the details hold the latest Cursor
	CodeFullReportRequired  = "full_report_required" // a boot's first report was not full
	CodeSessionExpired      = "session_expired"      // renew the session
	CodeSessionSuperseded   = "session_superseded"   // a newer boot of this node exists
	CodeIdentityConflict    = "identity_conflict"    // another agent uses this node's identity
	CodeBootOutdated        = "boot_outdated"        // the boot number was used before, but no other agent is known to run
	CodeNotEnrolled         = "not_enrolled"         // the node or its key is unknown
	CodeNodeReplaced        = "node_replaced"        // the node was enrolled again: stop its streams
	CodeNodeDeleted         = "node_deleted"         // an operator deleted the node: stop its streams
	CodeProtocolUnsupported = "protocol_unsupported"
	CodeChallenge           = "challenge_required"
)

// SessionStatement returns the message that a node signs to renew its session.
func SessionStatement(nodeID, bootID, challenge string) []byte {
	return []byte("freehold agent session\n" + nodeID + "\n" + bootID + "\n" + challenge)
}

// JoinStatement returns the message that a machine signs to enroll. Others may know its token and its
// public key, so only the signature shows that a repeated request comes from the same machine.
func JoinStatement(nodeID, bootID, token string) []byte {
	return []byte("freehold agent join\n" + nodeID + "\n" + bootID + "\n" + token)
}
