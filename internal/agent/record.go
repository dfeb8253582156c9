package agent

import (
	"regexp"
	"slices"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// Target is an accepted generation of a stream's desired state.
type Target struct {
	Generation    int64       `json:"generation"`
	State         hubv1.State `json:"state"`
	ConfigVersion string      `json:"config_version,omitempty"`
	Digest        string      `json:"digest,omitempty"`
	// ActionID identifies the requested restart, if any.
	ActionID   string    `json:"action_id,omitempty"`
	AcceptedAt time.Time `json:"accepted_at"`
	// Leased means that the stream is a replica. That also applies to a version that it falls back to.
	Leased bool `json:"leased,omitempty"`
	// RolledBackFrom is a version that must not be the fallback, however healthy it looks.
	RolledBackFrom string `json:"rolled_back_from,omitempty"`
}

func (t *Target) sameVersion(o *Target) bool {
	return t.ConfigVersion == o.ConfigVersion && t.Digest == o.Digest
}

// Attempt is the node's record of one delivery of a generation.
type Attempt struct {
	ID         string             `json:"id"`
	Generation int64              `json:"generation"`
	State      hubv1.AttemptState `json:"state"`
	Failure    *hubv1.Failure     `json:"failure,omitempty"`
}

func (a *Attempt) open() bool { return a != nil && a.State == hubv1.AttemptAcknowledged }

// ActionState is the progress of a restart.
type ActionState string

// Restart states. ActionStarted is recorded before the restart has any effect.
const (
	ActionStarted     ActionState = "started"
	ActionCompleted   ActionState = "completed"
	ActionInterrupted ActionState = "interrupted"
)

// Action records a restart so that it runs at most once.
type Action struct {
	ID    string      `json:"id"`
	State ActionState `json:"state"`
}

// Completion records that a finite job reached its end. It is immutable.
type Completion struct {
	Target  Target        `json:"target"`
	Metrics hubv1.Metrics `json:"metrics"`
}

// StartedRun records what a run was started with, so that a later boot can adopt it. It is
// immutable.
type StartedRun struct {
	Token  string `json:"token"`
	Target Target `json:"target"`
	// Lease is the ID of the lease under which the run started, if any.
	Lease string `json:"lease,omitempty"`
}

// Record is the durable state of one stream.
type Record struct {
	// Target is the latest accepted generation, which never decreases. The record of a deleted
	// stream remains as a tombstone.
	Target Target `json:"target"`
	// Applied is the latest generation that was reached and not abandoned. It is used if Target
	// fails.
	Applied *Target `json:"applied,omitempty"`
	// Healthy is the latest target that proved healthy. If a newer version fails before it has proved
	// healthy, Applied reverts to this target. It is nil if the stream has since stopped or completed.
	Healthy *Target `json:"healthy,omitempty"`
	// Prior is the target that Healthy replaced. It is the fallback for a crash loop, until the version
	// of Healthy is established.
	Prior   *Target `json:"prior,omitempty"`
	Crashes Crashes `json:"crashes,omitzero"`
	// HealthyVersion is the latest config version that proved healthy.
	HealthyVersion string `json:"healthy_version,omitempty"`
	// Failure is set if Target failed and is no longer retried.
	Failure *hubv1.Failure `json:"failure,omitempty"`
	// Completed is the job that ran to completion. Only a restart runs its version again.
	Completed *Completion `json:"completed,omitempty"`
	// Attempts holds the most recent attempts, oldest first.
	Attempts []Attempt `json:"attempts,omitempty"`
	// Actions holds the most recent restarts, oldest first.
	Actions []Action `json:"actions,omitempty"`
	// Runs are the tokens of runs that may have processes.
	Runs []string `json:"runs,omitempty"`
	// LastRun is the latest of Runs.
	LastRun *StartedRun `json:"last_run,omitempty"`
}

const (
	keptAttempts = 8
	keptActions  = 64
	// reportedActions limits the actions per state in a report.
	reportedActions = 16
)

// records is keyed by stream ID.
var records = store.Type[Record, struct{}]{Kind: store.Kind{Name: "agentstream", Version: 1}}

// Kinds returns the kinds in the agent's store.
func Kinds() []store.Kind { return []store.Kind{records.Kind, identities.Kind} }

func (r *Record) clone() Record {
	c := *r
	if r.Applied != nil {
		c.Applied = new(*r.Applied)
	}
	c.Failure = cloneFailure(r.Failure)
	c.Attempts = slices.Clone(r.Attempts)
	c.Actions = slices.Clone(r.Actions)
	c.Runs = slices.Clone(r.Runs)
	return c
}

func cloneFailure(f *hubv1.Failure) *hubv1.Failure {
	if f == nil {
		return nil
	}
	return new(*f)
}

// desired returns Target or, if that failed permanently, Applied, which may be nil.
func (r *Record) desired() *Target {
	if r.Failure == nil {
		return &r.Target
	}
	return r.Applied
}

// completed reports whether t, which may be nil, asks for a job that has already run.
func (r *Record) completed(t *Target) bool {
	if t == nil || t.State != hubv1.StateRunning || r.Completed == nil {
		return false
	}
	restartDue := t.Generation == r.Target.Generation && r.actionDue()
	return r.Completed.Target.sameVersion(t) && !restartDue
}

func (r *Record) isHealthy(t *Target) bool { return r.Healthy != nil && r.Healthy.sameVersion(t) }

// rolledBack reports whether t, which may be nil, has the version that the latest rollback replaced.
func (r *Record) rolledBack(t *Target) bool {
	return t != nil && t.ConfigVersion == r.Target.RolledBackFrom
}

// canFallBack reports whether t's version is unproved and there is a healthy one to return to.
func (r *Record) canFallBack(t *Target) bool { return r.Healthy != nil && !r.Healthy.sameVersion(t) }

// reached reports whether Target was ever applied.
func (r *Record) reached() bool {
	return r.Applied != nil && r.Applied.Generation == r.Target.Generation
}

// apply records that Target is reached, and forgets what that makes obsolete.
func (r *Record) apply() {
	r.Applied = new(r.Target)
	absent := r.Target.State == hubv1.StateAbsent
	if r.Target.State != hubv1.StateRunning {
		r.Healthy = nil
		r.Crashes = Crashes{}
	}
	if absent {
		r.HealthyVersion = ""
	}
	completedOtherVersion := r.Completed != nil && !r.Completed.Target.sameVersion(&r.Target)
	if absent || completedOtherVersion {
		r.Completed = nil
	}
}

// attempt returns the latest attempt, or nil.
func (r *Record) attempt() *Attempt {
	if len(r.Attempts) == 0 {
		return nil
	}
	return &r.Attempts[len(r.Attempts)-1]
}

func (r *Record) knownAttempt(id string) *Attempt {
	for i := range r.Attempts {
		if r.Attempts[i].ID == id {
			return &r.Attempts[i]
		}
	}
	return nil
}

func (r *Record) addAttempt(id string, generation int64) {
	r.Attempts = append(r.Attempts, Attempt{ID: id, Generation: generation, State: hubv1.AttemptAcknowledged})
	r.Attempts = r.Attempts[max(0, len(r.Attempts)-keptAttempts):]
}

func (r *Record) action(id string) *Action {
	for i := range r.Actions {
		if r.Actions[i].ID == id {
			return &r.Actions[i]
		}
	}
	return nil
}

// actionDue reports whether Target requests a restart that has not begun.
func (r *Record) actionDue() bool {
	return r.Failure == nil && r.Target.State == hubv1.StateRunning && r.Target.ActionID != "" && r.action(r.Target.ActionID) == nil
}

func (r *Record) beginAction() {
	if r.Completed != nil && r.Completed.Target.sameVersion(&r.Target) {
		r.Completed = nil
	}
	r.Actions = append(r.Actions, Action{ID: r.Target.ActionID, State: ActionStarted})
	r.Actions = r.Actions[max(0, len(r.Actions)-keptActions):]
}

// interruptActions marks started restarts as interrupted, other than those in except.
func (r *Record) interruptActions(except ...string) (changed bool) {
	for i := range r.Actions {
		if a := &r.Actions[i]; a.State == ActionStarted && !slices.Contains(except, a.ID) {
			a.State = ActionInterrupted
			changed = true
		}
	}
	return changed
}

func (r *Record) actions(state ActionState) []string {
	var ids []string
	for _, a := range r.Actions {
		if a.State == state {
			ids = append(ids, a.ID)
		}
	}
	return ids[max(0, len(ids)-reportedActions):]
}

func (r *Record) removeRun(token string) {
	r.Runs = slices.DeleteFunc(r.Runs, func(t string) bool { return t == token })
	if r.LastRun != nil && r.LastRun.Token == token {
		r.LastRun = nil
	}
}

// validStream matches stream IDs, which must be safe to use as file names.
var validStream = regexp.MustCompile(`^[A-Za-z0-9_-][A-Za-z0-9._-]{0,127}$`)

func failure(class hubv1.FailureClass, code, message string) *hubv1.Failure {
	return &hubv1.Failure{Class: class, Code: code, Message: message}
}
