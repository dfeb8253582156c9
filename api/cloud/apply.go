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

// ApplyObject is an [Apply] in the form of an API resource. It has no spec.
type ApplyObject struct {
	APIVersion string        `json:"apiVersion" doc:"The version of the object's schema."`
	Kind       string        `json:"kind" doc:"Always Apply."`
	Metadata   meta.Metadata `json:"metadata" doc:"Standard metadata. The name is the ID."`
	Status     ApplyStatus   `json:"status" doc:"The progress and result."`
}

// ApplyStatus is the status of an apply. It is ready once the apply has succeeded.
type ApplyStatus struct {
	Apply
	meta.Readiness
}

// Apply is the record of one OpenTofu run for a tenant.
type Apply struct {
	ID         string          `json:"id" doc:"The apply's ID, which is also its name."`
	Trigger    string          `json:"trigger" doc:"What caused the apply."`
	Destroy    bool            `json:"destroy,omitempty" doc:"Whether the apply destroys a deleted tenant."`
	StartedAt  time.Time       `json:"startedAt" doc:"When the apply started."`
	FinishedAt *time.Time      `json:"finishedAt,omitempty" doc:"When the apply ended, if it has."`
	Seconds    float64         `json:"seconds" doc:"The duration, or the time elapsed so far."`
	Result     string          `json:"result" doc:"One of queued, running, succeeded, failed, blocked, canceled, interrupted, timedOut or killed."`
	Error      string          `json:"error,omitempty" doc:"The first error."`
	Blocked    []string        `json:"blocked,omitempty" doc:"The resources that the plan would destroy or replace unexpectedly."`
	PlanID     string          `json:"planId,omitempty" doc:"The ID with which a blocked plan is approved."`
	ApprovedBy string          `json:"approvedBy,omitempty" doc:"The user who approved the plan."`
	Phase      string          `json:"phase,omitempty" doc:"One of preparing, planning, checking, applying, saving or done."`
	Plan       PlanSummary     `json:"plan" doc:"How many resources the plan affects."`
	Resources  []ApplyResource `json:"resources,omitempty" doc:"The progress of each affected resource."`
}

// Ended reports whether the apply has reached its final result.
func (a *Apply) Ended() bool { return a.Result != ApplyQueued && a.Result != ApplyRunning }

// PlanSummary counts the resources that a plan affects.
type PlanSummary struct {
	Add     int `json:"add" doc:"The number of resources to create."`
	Change  int `json:"change" doc:"The number of resources to update in place."`
	Destroy int `json:"destroy" doc:"The number of resources to destroy."`
}

// ApplyResource is the progress of one resource in an apply.
type ApplyResource struct {
	Address   string    `json:"address" doc:"The OpenTofu resource address."`
	Action    string    `json:"action" doc:"One of create, update, delete or replace."`
	State     string    `json:"state" doc:"One of pending, running, done or failed."`
	StartedAt time.Time `json:"startedAt,omitzero" doc:"When OpenTofu began to change the resource."`
	Seconds   float64   `json:"seconds,omitempty" doc:"The duration, once finished."`
}

// Plan lists the changes that an apply would make.
type Plan struct {
	ID      string       `json:"id,omitempty" doc:"The ID with which a blocked plan is approved. Plans with the same changes have the same ID."`
	Blocked bool         `json:"blocked" doc:"Whether the plan destroys or replaces resources unexpectedly and so requires approval."`
	Summary PlanSummary  `json:"summary" doc:"How many resources the plan affects."`
	Changes []PlanChange `json:"changes" doc:"The change to each affected resource."`
}

// PlanChange is the planned change to one resource.
type PlanChange struct {
	Address    string          `json:"address" doc:"The OpenTofu resource address."`
	Action     string          `json:"action" doc:"One of create, update, delete, replace or forget."`
	Reason     string          `json:"reason,omitempty" doc:"OpenTofu's action reason, such as replace_because_cannot_update."`
	Blocked    bool            `json:"blocked,omitempty" doc:"Whether this change requires approval."`
	Attributes []PlanAttribute `json:"attributes,omitempty" doc:"The changed attributes of an updated or replaced resource."`
}

// PlanAttribute is a changed attribute. Values are truncated JSON; sensitive values are redacted.
type PlanAttribute struct {
	Name   string `json:"name" doc:"The attribute's name."`
	Before string `json:"before,omitempty" doc:"The current value as JSON. Long values are truncated, and sensitive ones redacted."`
	After  string `json:"after,omitempty" doc:"The planned value, in the same form as before."`
}

// ApplyRequest approves a blocked plan or, if empty, requests an immediate apply, skipping the
// backoff after a failure and resuming after a cancellation.
type ApplyRequest struct {
	Approve  string `json:"approve,omitempty" doc:"The ID of the blocked plan to approve."`
	Override string `json:"override,omitempty" doc:"The ID of the halt to override, from the tenant's status.halts."`
}

// Approval records who approved a plan.
type Approval struct {
	Plan string    `json:"plan" doc:"The ID of the approved plan."`
	By   string    `json:"by" doc:"The user who approved the plan."`
	At   time.Time `json:"at" doc:"When the plan was approved."`
}

// ApplyRequested acknowledges an [ApplyRequest]. The apply starts as soon as the concurrency limit
// allows.
type ApplyRequested struct {
	Approval   *Approval `json:"approval,omitempty" doc:"The approval that the request recorded, if any."`
	Retried    bool      `json:"retried,omitempty" doc:"Whether a failed update, or a failed, canceled or blocked apply, is retried."`
	Overridden *Halt     `json:"overridden,omitempty" doc:"The halt that the request overrode, if any."`
}

// StateVersion is a version of a tenant's OpenTofu state.
type StateVersion struct {
	Version      int64     `json:"version" doc:"The version's number, which starts at 1 and increases with every write."`
	Serial       int64     `json:"serial" doc:"OpenTofu's state serial."`
	StoredAt     time.Time `json:"storedAt" doc:"When the version was written."`
	Size         int64     `json:"size" doc:"The size of the state in bytes."`
	Apply        string    `json:"apply,omitempty" doc:"The ID of the apply that wrote this version."`
	RestoredFrom int64     `json:"restoredFrom,omitempty" doc:"The version that this one was restored from."`
	Current      bool      `json:"current" doc:"Whether this is the current version."`
}
