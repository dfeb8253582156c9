package hub

import (
	"errors"
	"fmt"

	hubv1 "freehold.dev/freehold/api/hub"
)

// Errors of operator requests.
var (
	ErrNotRunning   = errors.New("cannot restart a stream that is stopped, deleted or was never deployed")
	ErrNodeDeleting = errors.New("node is being deleted")
	ErrNodeExists   = errors.New("node already exists")
	ErrNoRollback   = errors.New("cannot roll back: no other config version is known to be healthy")
	// ErrDiverged rejects a write that would replace the node's config without naming one.
	ErrDiverged = errors.New(`the node has a newer config for the stream than the server's database; name a config version, or see "freehold get differences"`)
)

// Errors of agent requests.
var (
	// ErrInvalidEnrollment deliberately does not reveal why the token was rejected.
	ErrInvalidEnrollment = errors.New("enrollment token is invalid, expired or already used, or predates a restore or a new root key; create a new one with freehold enroll node")
	ErrInvalidNodeToken  = errors.New("node token is invalid, expired, revoked, used up or suspended by a restore; create a new one with freehold create node-token")
	ErrNameTaken         = errors.New("a node with this name exists, and a node token cannot replace it; choose another name with --node, or use freehold enroll node")
	// ErrNotEnrolled means that the node was deleted or has a newer credential.
	ErrNotEnrolled = errors.New("agent is not enrolled as this node; enroll it again")
	// ErrSessionSuperseded means that the hub has seen a higher boot sequence number.
	ErrSessionSuperseded = errors.New("session superseded by a newer boot of this node")
	// ErrIdentityConflict means that two boots have the same sequence number but different IDs.
	ErrIdentityConflict   = errors.New("another agent is using this node's identity; enroll one of them as a different node")
	ErrFullReportRequired = errors.New("the first report of a boot must be a full report")
)

// NotFoundError reports a missing object.
type NotFoundError struct {
	// Kind is "node", "stream", "operation" or "config version".
	Kind, ID string
}

func (e *NotFoundError) Error() string { return fmt.Sprintf("%s %q not found", e.Kind, e.ID) }

// GenerationConflictError reports a failed precondition.
type GenerationConflictError struct {
	Node, Resource string
	// Expected is 0 if the stream had to be new, and -1 if it only had to exist.
	Expected, Current int64
}

func (e *GenerationConflictError) Error() string {
	if e.Expected < 0 {
		return "Expected an existing stream, but it was never declared"
	}
	return fmt.Sprintf("Expected generation %d, current generation %d", e.Expected, e.Current)
}

// TerminalError reports an attempt to cancel an intent that has ended.
type TerminalError struct {
	IntentID string
	State    hubv1.IntentState
}

func (e *TerminalError) Error() string {
	return fmt.Sprintf("cannot cancel operation %s: it is already %s", e.IntentID, e.State)
}

// StaleReportError rejects a report that is not newer than Cursor.
type StaleReportError struct{ Cursor Cursor }

func (e *StaleReportError) Error() string {
	return fmt.Sprintf("stale report: already received report %d of boot %d", e.Cursor.ReportSeq, e.Cursor.Boot.Seq)
}

// ValidationError reports an invalid field in a well-formed request.
type ValidationError struct{ Field, Message string }

func (e *ValidationError) Error() string { return e.Field + " " + e.Message }

// Invalid returns a ValidationError with a formatted message.
func Invalid(field, format string, args ...any) *ValidationError {
	return &ValidationError{Field: field, Message: fmt.Sprintf(format, args...)}
}
