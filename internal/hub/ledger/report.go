package ledger

import (
	"encoding/json"
	"sync"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// Outcome is the result of applying a report.
type Outcome struct {
	// Changed is false for a heartbeat, which only advances the cursor.
	Changed bool
	// FullRequired means that the node must send a full report.
	FullRequired bool
	// Wake means that a command is ready for the node.
	Wake bool
	// Size estimates how much the report writes, in KiB, plus a fraction of what it reads.
	Size int
}

// MaxUndeclared limits how many undeclared streams are stored for a node. These are streams that the
// node reports but that have no desired state, for example after the server is restored from a backup.
// Streams beyond the limit are ignored.
const MaxUndeclared = 1000

// Report stores a node's observations, attempt results and report cursor, and marks it online.
//
// Errors: [hub.ErrNotEnrolled], [hub.StaleReportError], [hub.ErrFullReportRequired],
// [hub.ErrIdentityConflict].
func (l *Ledger) Report(tx store.Tx, id string, rep *agentv1.Report) (Outcome, error) {
	node, nt, err := l.beginReport(tx, id, rep)
	if err != nil {
		return Outcome{}, err
	}
	out, err := nt.applyReport(node, rep)
	if err != nil {
		return Outcome{}, err
	}
	if err := nt.markOnline(tx, node, bootOf(rep)); err != nil {
		return Outcome{}, err
	}
	return out, nt.save(tx)
}

// PreviewReport is the read-only form of [Ledger.Report]. Unless the outcome is Changed, the caller
// may skip Report and keep the cursor in memory. After a gap in the report sequence, the caller must
// call Report anyway: if the missing report arrives after a server restart, only a stored cursor can
// reject it as stale.
func (l *Ledger) PreviewReport(r store.Reader, id string, rep *agentv1.Report) (Outcome, error) {
	node, nt, err := l.beginReport(r, id, rep)
	if err != nil {
		return Outcome{}, err
	}
	out, err := nt.applyReport(node, rep)
	for _, o := range nt.intents {
		// Store the cursor so that a replay of this report cannot resolve the intent later.
		if rep.Full && o.Status.Open() {
			out.Changed = true
		}
	}
	return out, err
}

// applyReport applies a report to the records in memory.
func (nt *nodeTxn) applyReport(node *hub.Node, rep *agentv1.Report) (Outcome, error) {
	nt.presence = hubv1.PresenceOnline
	open, err := nt.openIntents()
	if err != nil {
		return Outcome{}, err
	}
	if err := nt.observeAll(rep, open); err != nil {
		return Outcome{}, err
	}
	if err := nt.applyAttempts(rep.Attempts, rep.BootID); err != nil {
		return Outcome{}, err
	}
	boot := bootOf(rep)
	newBoot := nt.cursor.Boot != boot || node.Status.Boot != boot
	out := Outcome{
		Changed: nt.dirty() || newBoot || node.Status.Presence != hubv1.PresenceOnline,
		Size:    nt.changedSize() + nt.readCost(),
	}
	for _, o := range nt.intents {
		out.FullRequired = out.FullRequired || o.Status.AwaitingReportSince != nil
		out.Wake = out.Wake || o.Status.Dispatchable(nt.now)
	}
	nt.cursor = hub.Cursor{Boot: boot, ReportSeq: rep.ReportSeq}
	nt.cursorChanged = true
	return out, nil
}

// changedSize estimates the KiB that save writes: one per record, plus the size of its
// observation, which the node controls.
func (nt *nodeTxn) changedSize() int {
	size := 1 // the cursor
	add := func(o *hubv1.Observed) {
		data, _ := json.Marshal(o) // cannot fail
		size += 1 + len(data)/1024
	}
	for _, s := range nt.streams {
		if s.changed {
			add(s.Status.Observed)
		}
	}
	for _, o := range nt.intents {
		if o.changed {
			add(o.Status.Observed)
		}
	}
	return size
}

// readCost returns a sixteenth of the estimated size, in KiB, of the streams that were read. Reads count
// because decoding also occupies the store's writer. The cost is zero for a report about a few streams.
func (nt *nodeTxn) readCost() int {
	const (
		perStream = 512 // bytes
		perAction = 16  // bytes, in addition to the ID
		discount  = 16
	)
	size := 0
	for _, s := range nt.streams {
		size += perStream
		o := s.Status.Observed
		if o == nil {
			continue
		}
		for _, actions := range [][]string{o.CompletedActions, o.InterruptedActions} {
			for _, id := range actions {
				size += perAction + len(id)
			}
		}
		if o.Failure != nil {
			size += len(o.Failure.Message)
		}
		for _, c := range o.Conditions {
			size += len(c.Type) + len(c.Message)
		}
	}
	return size / discount / 1024
}

func bootOf(rep *agentv1.Report) hub.Boot { return hub.Boot{ID: rep.BootID, Seq: rep.BootSeq} }

// beginReport checks that a report is in sequence and begins a nodeTxn for it.
func (l *Ledger) beginReport(r store.Reader, id string, rep *agentv1.Report) (*hub.Node, *nodeTxn, error) {
	node, err := agentNode(r, id)
	if err != nil {
		return nil, nil, err
	}
	nt, err := l.begin(r, node)
	if err != nil {
		return nil, nil, err
	}
	cursor := nt.cursor
	boot := bootOf(rep)
	newest := node.Status.Boot
	if cursor.Boot.Seq > newest.Seq {
		newest = cursor.Boot
	}
	switch {
	case boot.Seq < newest.Seq:
		return nil, nil, &hub.StaleReportError{Cursor: cursor}
	case boot.Seq == newest.Seq && boot != newest:
		return nil, nil, hub.ErrIdentityConflict
	case cursor.Boot != boot && !rep.Full:
		return nil, nil, hub.ErrFullReportRequired
	case cursor.Boot == boot && rep.ReportSeq <= cursor.ReportSeq:
		return nil, nil, &hub.StaleReportError{Cursor: cursor}
	}
	return node, nt, nil
}

// observeAll applies the reported streams. Streams missing from a full report are absent.
func (nt *nodeTxn) observeAll(rep *agentv1.Report, open []*operation) error {
	info := hub.ReportInfo{Boot: rep.BootID, Full: rep.Full, Jitter: nt.l.cfg.Jitter()}
	reported := make(map[string]bool, len(rep.Streams))
	countUndeclared := sync.OnceValues(nt.countUndeclared)
	added := 0
	for i := range rep.Streams {
		r := &rep.Streams[i]
		reported[r.StreamID] = true
		s, err := nt.stream(r.StreamID)
		if err != nil {
			return err
		}
		if s == nil {
			undeclared, err := countUndeclared()
			if err != nil {
				return err
			}
			if undeclared+added >= MaxUndeclared {
				continue
			}
			s = nt.newStream(r.StreamID)
			added++
		}
		if err := nt.observe(s, observed(r), info); err != nil {
			return err
		}
	}
	if !rep.Full {
		return nil
	}
	all, err := nt.allStreams()
	if err != nil {
		return err
	}
	for _, s := range all {
		if !reported[s.resource] {
			if err := nt.observe(s, &hubv1.Observed{State: hubv1.StateAbsent}, info); err != nil {
				return err
			}
		}
	}
	return nt.resolveOpenIntents(open, info)
}

// countUndeclared returns the number of stored streams that have no desired state.
func (nt *nodeTxn) countUndeclared() (n int, err error) {
	all, err := nt.allStreams()
	for _, s := range all {
		if s.Spec.Desired == nil {
			n++
		}
	}
	return n, err
}

func observed(r *agentv1.StreamReport) *hubv1.Observed {
	return &hubv1.Observed{
		State: r.State, Generation: r.Generation, Target: r.Target, ConfigVersion: r.ConfigVersion, ConfigDigest: r.ConfigDigest,
		CompletedActions: r.CompletedActions, InterruptedActions: r.InterruptedActions, Failure: r.Error, Leased: r.Leased,
		HealthyConfigVersion: r.HealthyConfigVersion, Probation: r.Probation, Conditions: r.Conditions,
	}
}

func (nt *nodeTxn) observe(s *stream, o *hubv1.Observed, info hub.ReportInfo) error {
	// Delete an undeclared stream once a full report shows that the node has no record of it.
	noTrace := o.Generation == 0 && o.State == hubv1.StateAbsent && !o.HoldsMessages()
	s.deleted = s.Spec.Desired == nil && info.Full && noTrace
	if prev := s.Status.Observed; prev != nil && prev.Same(o) && !s.deleted {
		return nil
	}
	o.ReportedAt = nt.now
	s.Status.Observed = o
	s.changed = true
	if s.Spec.Desired == nil {
		nt.updateStatus(s, nil)
		return nil
	}
	current, err := nt.currentIntent(s)
	if err != nil {
		return err
	}
	nt.observeIntent(s, current, info)
	return nil
}

// observeIntent applies the stream's latest observation to its current intent.
func (nt *nodeTxn) observeIntent(s *stream, current *operation, info hub.ReportInfo) {
	if s.Spec.Foreign && s.Status.Observed.Generation >= s.Spec.Generation() {
		s.Spec.Foreign = false
		s.changed = true
	}
	info.Foreign = s.Spec.Foreign
	if !s.Spec.Foreign {
		before := s.Spec.Job
		s.Spec.ObserveJob(s.Status.Observed)
		s.changed = s.changed || s.Spec.Job != before
	}
	if current.Status.Observe(nt.now, s.Status.Observed, info) {
		current.changed = true
	}
	nt.updateHealthyVersions(s, &current.Status)
	nt.updateStatus(s, current)
}

// updateHealthyVersions updates the rollback targets from the stream's latest observation.
func (nt *nodeTxn) updateHealthyVersions(s *stream, i *hub.Intent) {
	if s.Spec.MarkHealthy(s.Status.Observed.HealthyConfigVersion) {
		s.changed = true
	}
	if i.Failure != nil && i.Failure.Code == hubv1.CodeFellBack && s.Spec.PreviousHealthy == i.Desired.ConfigVersion {
		// The desired version was healthy once but has now failed, so it is no longer a rollback target.
		s.Spec.PreviousHealthy = ""
		s.changed = true
	}
}

// resolveOpenIntents applies a full report to the open intents. They may be waiting for one even if
// their streams are unchanged.
func (nt *nodeTxn) resolveOpenIntents(open []*operation, info hub.ReportInfo) error {
	for _, o := range open {
		s, err := nt.stream(o.Status.Resource)
		if err != nil {
			return err
		}
		if s != nil && s.Spec.IntentID == o.Name && s.Status.Observed != nil {
			nt.observeIntent(s, o, info)
		}
	}
	return nil
}

func (nt *nodeTxn) applyAttempts(attempts []agentv1.AttemptReport, boot string) error {
	for i := range attempts {
		a := &attempts[i]
		o, err := nt.intentOfAttempt(a.AttemptID)
		if err != nil {
			return err
		}
		if o == nil || !nt.applyAttempt(&o.Status, a) {
			continue
		}
		o.changed = true
		if err := nt.reevaluate(o, boot); err != nil {
			return err
		}
	}
	return nil
}

// reevaluate applies the latest observation again after an attempt changed, because an observed
// failure takes effect only once the attempt has ended.
func (nt *nodeTxn) reevaluate(o *operation, boot string) error {
	s, err := nt.stream(o.Status.Resource)
	if err != nil || s == nil || s.Spec.IntentID != o.Name {
		return err
	}
	if s.Status.Observed == nil {
		nt.updateStatus(s, o)
		return nil
	}
	nt.observeIntent(s, o, hub.ReportInfo{Boot: boot, Jitter: nt.l.cfg.Jitter()})
	return nil
}

// intentOfAttempt returns this node's intent whose latest attempt has the given ID, or nil.
func (nt *nodeTxn) intentOfAttempt(attempt string) (*operation, error) {
	id := intentOf(attempt)
	if id == "" {
		return nil, nil
	}
	o, err := nt.intent(id)
	if err != nil || o == nil {
		return nil, err
	}
	if i := &o.Status; i.Node != nt.node || i.Attempt == nil || i.Attempt.ID != attempt {
		return nil, nil
	}
	return o, nil
}

func (nt *nodeTxn) applyAttempt(i *hub.Intent, a *agentv1.AttemptReport) bool {
	switch a.State {
	case hubv1.AttemptAcknowledged:
		return i.Acknowledge(nt.now)
	case hubv1.AttemptSucceeded:
		return i.Succeed(nt.now)
	case hubv1.AttemptFailed:
		f := hubv1.Failure{Class: hubv1.ClassTransient, Code: "failed", Message: "node reported no reason"}
		if a.Failure != nil {
			f = *a.Failure
		}
		return i.Fail(nt.now, f, nt.l.cfg.Jitter())
	}
	return false
}

// markOnline marks the node online and records its boot, which may be unknown after a restore.
func (nt *nodeTxn) markOnline(tx store.Tx, node *hub.Node, boot hub.Boot) error {
	if node.Status.Presence == hubv1.PresenceOnline && node.Status.Boot == boot {
		return nil
	}
	node.Status.SetBoot(boot, nt.now)
	if node.Status.Presence == hubv1.PresenceOnline {
		return hub.Nodes.Update(tx, node)
	}
	return nt.setPresence(tx, node, hubv1.PresenceOnline)
}
