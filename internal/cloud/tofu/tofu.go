// Package tofu runs OpenTofu under a supervisor process, so that runs and their saved states
// survive a crash of the server or the supervisor.
//
// Each tenant has one [Dir]. The supervisor and tofu inherit a file lock on it, so the lock is held
// exactly as long as either is running. The supervisor ([RunMain]) starts tofu, serves the built-in
// providers, spools every state to disk before forwarding it to the server, and writes a durable
// [Outcome].
package tofu

import (
	"errors"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

var (
	// ErrBusy means that another run holds the directory lock.
	ErrBusy = errors.New("another run is active")
	// ErrNoOutcome means that the run was killed before writing an outcome.
	ErrNoOutcome = errors.New("the run exited without an outcome")
	// ErrNotEncrypted means that the input is not an encrypted state.
	ErrNotEncrypted = errors.New("the state is not encrypted")
	// ErrNoTofu means that no usable OpenTofu binary was found.
	ErrNoTofu = errors.New("no usable OpenTofu")
	// ErrPassphrase means that a state or plan was encrypted with a different passphrase.
	ErrPassphrase = errors.New("the state was encrypted with a different passphrase")
)

// Request is the input of a run. It contains secrets, so it is passed on the supervisor's standard
// input and never written to disk.
type Request struct {
	// Run is the run ID, which is also the state lock ID.
	Run string `json:"run"`
	// Tenant is the tenant's name.
	Tenant string `json:"tenant"`
	// Tofu is the path of the OpenTofu binary.
	Tofu string `json:"tofu"`
	// Template is the directory returned by [Prepare].
	Template string  `json:"template"`
	Stages   []Stage `json:"stages"`
	Guard    Guard   `json:"guard"`
	// PlanOnly skips the apply and reports the plan in [Outcome.Changes].
	PlanOnly bool `json:"planOnly,omitempty"`
	// State is the initial encrypted state, if any.
	State []byte `json:"state,omitempty"`
	// Passphrase encrypts the state and the saved plan.
	Passphrase string `json:"passphrase"`
	// Credential is the run's password for the server's state backend and for [ServerUser] providers.
	Credential string `json:"credential"`
	// Deadline is when tofu is interrupted. Grace is the time it then has to save its state.
	Deadline time.Time     `json:"deadline"`
	Grace    time.Duration `json:"grace"`
	// Lease is set if the server has replicas.
	Lease *Lease `json:"lease,omitempty"`
}

// Stage is one plan and its apply. Stages run in order until one fails; the state is durable between them.
type Stage struct {
	Name string `json:"name"`
	// Config is the content of main.tf.json.
	Config []byte `json:"config"`
	// Destroy plans the destruction of every resource in the state.
	Destroy bool `json:"destroy,omitempty"`
	// Exclude lists the addresses of resources to skip, along with their dependents.
	Exclude []string `json:"exclude,omitempty"`
}

// Result is how a run ended.
type Result string

// Run results.
const (
	Succeeded   Result = "succeeded"
	Failed      Result = "failed"
	Blocked     Result = "blocked"     // the guard rejected the plan
	Interrupted Result = "interrupted" // stopped by a signal
	TimedOut    Result = "timedOut"    // stopped at the deadline
	Killed      Result = "killed"      // exited without an outcome
)

// Outcome is the final report of a run. It contains no secrets.
type Outcome struct {
	Run    string `json:"run"`
	Result Result `json:"result"`
	// Error is the first error, or nil if the run succeeded.
	Error *Failure `json:"error,omitempty"`
	// Blocked lists the changes that the guard rejected.
	Blocked []string `json:"blocked,omitempty"`
	// Plan is the ID of the last plan that was checked, if any; see [Guard.Approved].
	Plan string `json:"plan,omitempty"`
	// Changes is the result of a plan-only run.
	Changes  []cloudv1.PlanChange `json:"changes,omitempty"`
	Progress Progress             `json:"progress"`
	Started  time.Time            `json:"started"`
	Finished time.Time            `json:"finished"`
}

// Failure describes why a run failed.
type Failure struct {
	Phase   Phase  `json:"phase,omitempty"`
	Address string `json:"address,omitempty"`
	Summary string `json:"summary"`
	Detail  string `json:"detail,omitempty"`
	// WrongPassphrase is true if the state could not be decrypted.
	WrongPassphrase bool `json:"wrongPassphrase,omitempty"`
	// NotStarted is true if the supervisor or tofu could not start, regardless of the configuration.
	NotStarted bool `json:"notStarted,omitempty"`
}

// String formats the failure as one line.
func (f *Failure) String() string {
	s := f.Summary
	if f.Detail != "" {
		s += ": " + f.Detail
	}
	if f.Address != "" {
		s = f.Address + ": " + s
	}
	return s
}

// Phase is the current activity of a run.
type Phase string

// The phases, in order. Planning, checking and applying repeat for each stage.
const (
	PhasePreparing Phase = "preparing"
	PhasePlanning  Phase = "planning"
	PhaseChecking  Phase = "checking"
	PhaseApplying  Phase = "applying"
	PhaseSaving    Phase = "saving"
	PhaseDone      Phase = "done"
)
