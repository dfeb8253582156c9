package cloud

import (
	"time"

	"freehold.dev/freehold/api/meta"
)

// Results of an apply that has not finished.
const (
	ApplyQueued  = "queued"
	ApplyRunning = "running"
)

// ApplyBlocked is the result of an apply whose plan requires approval.
const ApplyBlocked = "blocked"

// ApplyObject is an apply as it is served. The record appears in the status, as for other kinds,
// and also at the top level, where existing clients read it.
type ApplyObject struct {
	APIVersion string        `json:"apiVersion"`
	Kind       string        `json:"kind"`
	Metadata   meta.Metadata `json:"metadata" doc:"Standard metadata. The name is the ID."`
	Status     ApplyStatus   `json:"status" doc:"The progress and result."`
	Apply
}

// ApplyStatus is the status of an apply. It is ready once the apply has succeeded.
type ApplyStatus struct {
	Apply
	meta.Readiness
}

// Apply is the record of one OpenTofu run for a tenant.
type Apply struct {
	ID         string          `json:"id"`
	Trigger    string          `json:"trigger" doc:"What caused the apply."`
	Destroy    bool            `json:"destroy,omitempty" doc:"Whether the apply destroys a deleted tenant."`
	StartedAt  time.Time       `json:"startedAt"`
	FinishedAt *time.Time      `json:"finishedAt,omitempty"`
	Seconds    float64         `json:"seconds" doc:"The duration, or the time elapsed so far."`
	Result     string          `json:"result" doc:"One of queued, running, succeeded, failed, blocked, cancelled, interrupted, timedOut or killed."`
	Error      string          `json:"error,omitempty" doc:"The first error."`
	Blocked    []string        `json:"blocked,omitempty" doc:"The resources that the plan would destroy or replace unexpectedly."`
	PlanID     string          `json:"planId,omitempty" doc:"The ID with which a blocked plan is approved."`
	ApprovedBy string          `json:"approvedBy,omitempty" doc:"The user who approved the plan."`
	Phase      string          `json:"phase,omitempty" doc:"One of preparing, planning, checking, applying, saving or done."`
	Plan       PlanSummary     `json:"plan"`
	Resources  []ApplyResource `json:"resources,omitempty"`
}

// Ended reports whether the apply has reached its final result.
func (a *Apply) Ended() bool { return a.Result != ApplyQueued && a.Result != ApplyRunning }

// PlanSummary counts the resources that a plan affects.
type PlanSummary struct {
	Add     int `json:"add"`
	Change  int `json:"change"`
	Destroy int `json:"destroy"`
}

// ApplyResource is the progress of one resource in an apply.
type ApplyResource struct {
	Address   string    `json:"address" doc:"The OpenTofu resource address."`
	Action    string    `json:"action" doc:"One of create, update, delete or replace."`
	State     string    `json:"state" doc:"One of pending, running, done or failed."`
	StartedAt time.Time `json:"startedAt,omitzero"`
	Seconds   float64   `json:"seconds,omitempty" doc:"The duration, once finished."`
}

// Plan lists the changes that an apply would make.
type Plan struct {
	ID      string       `json:"id,omitempty" doc:"The ID with which a blocked plan is approved. Plans with the same changes have the same ID."`
	Blocked bool         `json:"blocked" doc:"Whether the plan destroys or replaces resources unexpectedly and so requires approval."`
	Summary PlanSummary  `json:"summary"`
	Changes []PlanChange `json:"changes"`
}

// PlanChange is the planned change to one resource.
type PlanChange struct {
	Address    string          `json:"address"`
	Action     string          `json:"action" doc:"One of create, update, delete, replace or forget."`
	Reason     string          `json:"reason,omitempty" doc:"OpenTofu's action reason, such as replace_because_cannot_update."`
	Blocked    bool            `json:"blocked,omitempty" doc:"Whether this change requires approval."`
	Attributes []PlanAttribute `json:"attributes,omitempty" doc:"The changed attributes of an updated or replaced resource."`
}

// PlanAttribute is a changed attribute. Values are truncated JSON; sensitive values are redacted.
type PlanAttribute struct {
	Name   string `json:"name"`
	Before string `json:"before,omitempty"`
	After  string `json:"after,omitempty"`
}

// ApplyRequest approves a blocked plan or, if empty, requests an immediate apply, skipping the
// backoff after a failure and resuming after a cancellation.
type ApplyRequest struct {
	Approve string `json:"approve,omitempty" doc:"The ID of the blocked plan to approve."`
}

// Approval records who approved a plan.
type Approval struct {
	Plan string    `json:"plan"`
	By   string    `json:"by"`
	At   time.Time `json:"at"`
}

// ApplyRequested acknowledges an [ApplyRequest]. The apply starts as soon as the concurrency limit
// allows.
type ApplyRequested struct {
	Approval *Approval `json:"approval,omitempty"`
	Retried  bool      `json:"retried,omitempty" doc:"Whether a failed, canceled or blocked apply is retried."`
}

// StateVersion is a version of a tenant's OpenTofu state.
type StateVersion struct {
	Version      int64     `json:"version"`
	Serial       int64     `json:"serial" doc:"OpenTofu's state serial."`
	StoredAt     time.Time `json:"storedAt"`
	Size         int64     `json:"size"`
	Apply        string    `json:"apply,omitempty" doc:"The ID of the apply that wrote this version."`
	RestoredFrom int64     `json:"restoredFrom,omitempty" doc:"The version that this one was restored from."`
	Current      bool      `json:"current" doc:"Whether this is the current version."`
}
