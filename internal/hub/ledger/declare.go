package ledger

import (
	"errors"
	"slices"
	"strconv"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// claimAction is the claim namespace that keeps operator-supplied action IDs unique.
const claimAction = "hub/action"

// Mutation is a write to a stream or, if Resource is [hubv1.NodeConfig], to a node's configuration.
type Mutation struct {
	Node, Resource string
	Verb           hubv1.Verb
	// State defaults to the current desired state, or to running for a new or absent stream.
	State hubv1.State
	// ConfigVersion defaults to the current one or, for a rollback, to the rollback target. After a
	// canceled intent, the current state and version are those on the node.
	ConfigVersion string
	// ActionID identifies a restart and must be unique for the stream. It is generated if empty.
	ActionID                 string
	Match                    hub.Match
	Principal, CorrelationID string
	// Claim, if set, replaces the stream's claim.
	Claim *hub.Claim
	// ByRollout makes Claim and Replica replace those of the stream, even if they are nil.
	ByRollout bool
	Replica   *hub.Replica
	// Completed means that the version is a job that the node has completed, and must not run again.
	Completed bool
	// Adopt reuses the node's generation if that is ahead and has the same target, so that the node
	// needs no command.
	Adopt bool
}

// Declare creates a new generation and intent, superseding the previous intent. It does not wait
// for an attempt in flight, because nodes never go back to an older generation.
//
// Errors: [hub.NotFoundError], [hub.GenerationConflictError], [hub.ValidationError],
// [hub.ErrNotRunning], [hub.ErrNodeDeleting], [hub.ErrNoRollback], [hub.ErrDiverged], and a conflict
// for the removal of a protected stream. It returns a [hub.NotPlacedError] for an extra replica.
func (l *Ledger) Declare(tx store.Tx, m Mutation) (*hub.Intent, error) {
	node, err := l.Node(tx, m.Node)
	if err != nil {
		return nil, err
	}
	if node.Deleting() {
		return nil, hub.ErrNodeDeleting
	}
	nt, err := l.begin(tx, node)
	if err != nil {
		return nil, err
	}
	s, err := nt.stream(m.Resource)
	if err != nil {
		return nil, err
	}
	var spec hub.StreamSpec
	if s != nil {
		spec = s.Spec
	}
	if err := m.Match.Check(m.Node, m.Resource, spec.Generation()); err != nil {
		return nil, err
	}
	target, err := l.resolveTarget(tx, s, &m)
	if err != nil {
		return nil, err
	}
	if target.State == hubv1.StateAbsent && s != nil {
		if err := checkStreamProtection(s.Name, s.Annotations); err != nil {
			return nil, err
		}
	}
	replica, err := resolveReplica(tx, node, s, &m, &target)
	if err != nil {
		return nil, err
	}
	if replica != nil && target.State == hubv1.StateRunning && (s == nil || !hub.NeedsLease(s.Stream)) {
		replica = new(*replica)
		replica.StartedAt = nt.now
	}
	o, err := nt.declare(tx, s, target, &m)
	if err != nil {
		return nil, err
	}
	nt.streams[m.Resource].Spec.Replica = replica
	if m.Completed {
		nt.streams[m.Resource].Spec.Job.Completed = true
	}
	return &o.Status, nt.save(tx)
}

// resolveTarget returns the validated desired state for m, without a generation. s may be nil.
func (l *Ledger) resolveTarget(tx store.Tx, s *stream, m *Mutation) (hubv1.Desired, error) {
	var prev hubv1.Desired
	declared := s != nil && s.Spec.Desired != nil
	if declared {
		prev = s.current()
	}
	if !declared && (m.Verb == hubv1.VerbRestart || m.Verb == hubv1.VerbConfigRollback) {
		return prev, &hub.NotFoundError{Kind: "stream", ID: m.Node + "/" + m.Resource}
	}
	if declared && m.ConfigVersion == "" && m.State != hubv1.StateAbsent && s.hasLostConfig() {
		return prev, hub.ErrDiverged
	}
	d := hubv1.Desired{State: m.State, ConfigVersion: m.ConfigVersion}
	if m.Verb == hubv1.VerbConfigRollback && d.ConfigVersion == "" {
		d.ConfigVersion = s.Spec.RollbackTarget(s.Status.Observed)
		if d.ConfigVersion == "" {
			return prev, hub.ErrNoRollback
		}
	}
	if d.State == "" {
		d.State = prev.State
		if d.State == "" || d.State == hubv1.StateAbsent {
			d.State = hubv1.StateRunning
		}
	}
	// Clients show the desired version of a node's configuration whatever its state, so an absent one has none.
	removesNodeConfig := m.Resource == hubv1.NodeConfig && d.State == hubv1.StateAbsent
	if d.ConfigVersion == "" && !removesNodeConfig {
		d.ConfigVersion = prev.ConfigVersion
	}
	if m.Verb == hubv1.VerbRestart {
		if prev.State != hubv1.StateRunning || prev.ConfigVersion == "" {
			return prev, hub.ErrNotRunning
		}
		d.State, d.ConfigVersion = prev.State, prev.ConfigVersion
		if err := l.assignActionID(tx, s, m, &d); err != nil {
			return prev, err
		}
	}
	return d, validateTarget(tx, m.Resource, &d, &prev)
}

// hasLostConfig reports whether the node of a declared stream has another config than the desired one,
// from a command that the database lacks.
func (s *stream) hasLostConfig() bool {
	if s.Spec.Desired.ConfigVersion == "" || !hub.Diverged(&s.Spec, &s.Status) {
		return false
	}
	target := s.Status.Observed.Target
	return target.State != hubv1.StateAbsent && target.ConfigDigest != "" && target.ConfigDigest != s.Spec.Desired.ConfigDigest
}

// current returns the state and config version that a mutation of a declared stream starts from.
// After a cancellation, they are what the node has, so that the canceled change is not applied.
func (s *stream) current() hubv1.Desired {
	if s.Status.IntentState != hubv1.IntentCanceled {
		return *s.Spec.Desired
	}
	o := s.Status.Observed
	if o == nil {
		return hubv1.Desired{State: hubv1.StateAbsent}
	}
	d := hubv1.Desired{State: o.State, ConfigVersion: o.ConfigVersion}
	if !d.State.ValidDesired() {
		d.State = hubv1.StateRunning
	}
	if !s.Spec.Assigned(d.ConfigVersion) {
		d.ConfigVersion = s.Spec.LastHealthy
	}
	return d
}

// assignActionID sets d.ActionID. It rejects a reused ID, which the node would treat as already
// done.
func (l *Ledger) assignActionID(tx store.Tx, s *stream, m *Mutation, d *hubv1.Desired) error {
	d.ActionID = m.ActionID
	if d.ActionID == "" {
		d.ActionID = "restart-" + l.cfg.NewID()
		return nil
	}
	if err := hubv1.ValidateID(d.ActionID); err != nil {
		return hub.Invalid("action_id", "%s", err)
	}
	used := hub.Invalid("action_id", "was already used for this stream; omit it or choose a different one")
	if o := s.Status.Observed; o != nil && (slices.Contains(o.CompletedActions, d.ActionID) || slices.Contains(o.InterruptedActions, d.ActionID)) {
		return used
	}
	owner := s.UID + "/" + strconv.FormatInt(s.Spec.Generation()+1, 10)
	err := tx.Claim(claimAction, actionKey(m.Node, m.Resource, d.ActionID), owner)
	if errors.Is(err, store.ErrClaimed) {
		return used
	}
	return err
}

// actionKey uses the node's ID, not its UID: a re-registered machine may remember its past actions.
func actionKey(node, resource, action string) string {
	return hubv1.StreamName(node, resource) + "/" + action
}

// validateTarget validates d and sets its ConfigDigest.
func validateTarget(r store.Reader, resource string, d, prev *hubv1.Desired) error {
	if err := hub.ValidateResource(resource); err != nil {
		return hub.Invalid("stream_id", "%s", err)
	}
	if !d.State.ValidDesired() {
		return hub.Invalid("state", "must be running, stopped or absent")
	}
	if d.ConfigVersion == "" {
		if d.State == hubv1.StateRunning {
			return hub.Invalid("config_version", "is required because no config version has been deployed yet")
		}
		return nil
	}
	if d.ConfigVersion == prev.ConfigVersion && prev.ConfigDigest != "" {
		d.ConfigDigest = prev.ConfigDigest
		return nil
	}
	o, err := hub.Configs.Get(r, d.ConfigVersion)
	if errors.Is(err, store.ErrNotFound) {
		return hub.Invalid("config_version", "%q does not exist", d.ConfigVersion)
	}
	if err != nil {
		return err
	}
	d.ConfigDigest = o.Spec.Digest
	isNodeConfig := o.Labels[hub.LabelEngine] == string(hubv1.EngineNode)
	wantNodeConfig := resource == hubv1.NodeConfig
	switch {
	case isNodeConfig && !wantNodeConfig:
		return hub.Invalid("config_version", "%q is a node configuration, not a stream configuration", d.ConfigVersion)
	case wantNodeConfig && !isNodeConfig:
		return hub.Invalid("config_version", "%q is a stream configuration, not a node configuration", d.ConfigVersion)
	}
	return nil
}

// declare adds the next generation and its intent. s is nil for a new stream.
func (nt *nodeTxn) declare(tx store.Tx, s *stream, d hubv1.Desired, m *Mutation) (*operation, error) {
	if s == nil {
		s = nt.newStream(m.Resource)
	}
	if err := nt.supersede(s); err != nil {
		return nil, err
	}
	adopted := m.Adopt && s.isAheadWith(&d)
	d.Generation = s.Spec.Generation()
	if o := s.Status.Observed; o != nil {
		// The node may be ahead of the hub, and it never goes back to an older generation.
		d.Generation = max(d.Generation, o.Generation)
		s.Spec.Foreign = false
	}
	if !adopted {
		d.Generation++
	}
	sequence, err := nextSequence(tx, sequenceIntent)
	if err != nil {
		return nil, err
	}
	o := &operation{Operation: &hub.Operation{}, created: true, changed: true}
	o.Status = hub.Intent{
		ID: intentID(d.Generation, sequence), Sequence: sequence, Node: nt.node, Resource: s.resource, Verb: m.Verb,
		Generation: d.Generation, State: hubv1.IntentAccepted, Desired: d, Retry: hubv1.RetryState{Budget: hub.RetryBudget},
		Observed:      s.Status.Observed,
		CorrelationID: m.CorrelationID, Principal: m.Principal, CreatedAt: nt.now, UpdatedAt: nt.now,
	}
	o.Name = o.Status.ID
	nt.intents[o.Name] = o
	s.Spec.SetDesired(&d, m.Verb)
	s.Spec.IntentID = o.Name
	if d.State == hubv1.StateAbsent {
		s.Annotations = nil // a later stream of the same name must not inherit them
	}
	s.changed = true
	if m.Claim != nil || m.ByRollout {
		s.Spec.Claim = m.Claim
	}
	nt.updateStatus(s, o)
	if adopted {
		nt.observeIntent(s, o, hub.ReportInfo{Jitter: nt.l.cfg.Jitter()})
	}
	return o, nil
}

// isAheadWith reports whether the node has a newer generation than the hub, and d is its target.
func (s *stream) isAheadWith(d *hubv1.Desired) bool {
	o := s.Status.Observed
	target := hubv1.StreamTarget{State: d.State, ConfigVersion: d.ConfigVersion, ConfigDigest: d.ConfigDigest}
	return o != nil && o.Generation > s.Spec.Generation() && o.Target == target
}

func (nt *nodeTxn) supersede(s *stream) error {
	if s.Spec.Desired == nil || s.Status.IntentState.Ended() {
		return nil
	}
	o, err := nt.currentIntent(s)
	if err != nil {
		return err
	}
	o.Status.Convergence = s.Status.Convergence
	if o.Status.Supersede(nt.now) {
		o.changed = true
	}
	return nil
}

// SetClaim replaces the claim of a stream without creating a generation. A nil claim releases the
// stream. It returns [store.ErrConflict] if s is not the stored revision.
func (l *Ledger) SetClaim(tx store.Tx, s hub.Stream, claim *hub.Claim) error {
	s.Spec.Claim = claim
	s.Labels = hub.StreamLabels(&s.Spec, &s.Status)
	return hub.Streams.Update(tx, &s)
}

// Cancel cancels an intent. An attempt that was already dispatched still records its outcome.
// Errors: [hub.NotFoundError], [hub.TerminalError].
func (l *Ledger) Cancel(tx store.Tx, id string) (*hub.Intent, error) {
	i, err := l.Operation(tx, id)
	if err != nil {
		return nil, err
	}
	if i.Ended() { // checked first, because the node may have been deleted
		return nil, &hub.TerminalError{IntentID: i.ID, State: i.State}
	}
	nt, err := l.beginByID(tx, i.Node)
	if err != nil {
		return nil, err
	}
	canceled, err := nt.intent(id)
	if err != nil {
		return nil, err
	}
	if err := canceled.Status.Cancel(nt.now); err != nil {
		return nil, err
	}
	if err := nt.intentChanged(canceled); err != nil {
		return nil, err
	}
	return &canceled.Status, nt.save(tx)
}
