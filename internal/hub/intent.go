package hub

import (
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// Retry limits.
const (
	RetryMin    = time.Second
	RetryMax    = 5 * time.Minute
	RetryBudget = 10
	// DispatchLease is the time allowed from dispatch to acknowledgment. AckLease is the time
	// allowed from the latest acknowledgment to a result.
	DispatchLease = 30 * time.Second
	AckLease      = 2 * time.Minute
)

// Attempt is one delivery of an intent to its node.
type Attempt struct {
	ID             string             `json:"id"`
	State          hubv1.AttemptState `json:"state"`
	DispatchedAt   *time.Time         `json:"dispatched_at,omitempty"`
	AcknowledgedAt *time.Time         `json:"acknowledged_at,omitempty"`
	FinishedAt     *time.Time         `json:"finished_at,omitempty"`
	LeaseExpiresAt time.Time          `json:"lease_expires_at"`
	// Boot is the ID of the boot that the attempt was sent to.
	Boot string `json:"boot_id,omitempty"`
	// Result is set if the attempt failed or is ambiguous.
	Result *hubv1.Failure `json:"result,omitempty"`
}

// Active reports whether the attempt holds a lease and awaits a result. It is false for nil.
func (a *Attempt) Active() bool {
	return a != nil && (a.State == hubv1.AttemptDispatched || a.State == hubv1.AttemptAcknowledged)
}

// Intent records one accepted mutation and its progress.
type Intent struct {
	// ID is "intent-<generation>-<sequence>". The sequence is unique across the hub.
	ID            string            `json:"id"`
	Sequence      int64             `json:"sequence"`
	Node          string            `json:"node"`
	Resource      string            `json:"resource"`
	Verb          hubv1.Verb        `json:"operation"`
	Generation    int64             `json:"generation"`
	State         hubv1.IntentState `json:"state"`
	Desired       hubv1.Desired     `json:"desired"`
	Attempt       *Attempt          `json:"attempt,omitempty"`
	Attempts      int               `json:"attempts"`
	Retry         hubv1.RetryState  `json:"retry"`
	Failure       *hubv1.Failure    `json:"failure,omitempty"`
	Observed      *hubv1.Observed   `json:"observed,omitempty"`
	CorrelationID string            `json:"correlation_id"`
	Principal     string            `json:"principal"`
	CreatedAt     time.Time         `json:"created_at"`
	UpdatedAt     time.Time         `json:"updated_at"`
	FinishedAt    *time.Time        `json:"finished_at,omitempty"`
	// AwaitingReportSince is when the intent began to wait for a full report. It suspends dispatch.
	AwaitingReportSince *time.Time `json:"awaiting_report_since,omitempty"`
	// ActionDone records that the restart completed, so that it is not repeated if the node loses
	// its state.
	ActionDone bool `json:"action_done,omitempty"`
	// Convergence is the stream's convergence when the intent last changed.
	Convergence Convergence `json:"convergence"`
}

// InProgress reports whether the hub is still trying to apply the intent.
func (i *Intent) InProgress() bool {
	return i.State == hubv1.IntentAccepted || i.State == hubv1.IntentConverging || i.State == hubv1.IntentRetrying
}

// Open reports whether the intent is in progress or has an active attempt.
func (i *Intent) Open() bool { return i.InProgress() || i.Attempt.Active() }

// Ended reports whether the intent is converged, superseded or canceled.
func (i *Intent) Ended() bool { return i.State.Ended() }

// Operations is the store type of intents, which are named by ID and stored as the status.
var Operations = store.Type[struct{}, Intent]{Kind: store.Kind{Name: "operation", Version: 1}}

// Operation is a stored intent.
type Operation = store.Resource[struct{}, Intent]

// Labels of stored operations. The values may not be valid Kubernetes label values, so select them
// with labels.SelectorFromValidatedSet.
const (
	LabelNode        = "node_id"
	LabelResource    = "resource_id"
	LabelOperation   = "operation"
	LabelState       = "state"
	LabelCorrelation = "correlation_id"
	// LabelOpen holds the node ID. Only open intents have it.
	LabelOpen = "open"
)

// Labels returns the labels to store with the intent.
func (i *Intent) Labels() map[string]string {
	l := map[string]string{LabelNode: i.Node, LabelResource: i.Resource, LabelOperation: string(i.Verb), LabelState: string(i.State)}
	if i.CorrelationID != "" {
		l[LabelCorrelation] = i.CorrelationID
	}
	if i.Open() {
		l[LabelOpen] = i.Node
	}
	return l
}
