package notify

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"freehold.dev/freehold/api/meta"
)

const (
	// interval is the time between observations.
	interval = 10 * time.Second
	// patience is how long a problem must last, in total, before it is reported. It is also the least
	// time between two messages of a type, so that problems which begin at about the same time share one.
	patience = time.Minute
	// forgetAfter is how long an unreported problem must stay away for its next appearance to count as new.
	forgetAfter = 2 * time.Minute
	// spreadTime is how long after its report a failure explains further problems without another message.
	spreadTime = 15 * time.Minute
	// catchUpTime is how long a problem may outlast its cause before it is reported by itself.
	catchUpTime = 5 * time.Minute
	// demotionHold is how long a reported failure must stay away before the warning that it has left is reported.
	demotionHold = 30 * time.Minute
	// relapseTime is how long a recovery is remembered.
	relapseTime = time.Hour
	// reminderTime is how long a problem lasts before it is reported again. An expiry is first reported months ahead.
	reminderTime = 7 * 24 * time.Hour
)

// recoveryHolds is how long a problem must stay away before its recovery is reported, by the number of
// times that it has come back. A problem that keeps coming back thus stops causing messages.
var recoveryHolds = [...]time.Duration{time.Minute, 5 * time.Minute, 30 * time.Minute}

// Finding is the health of an object, or of a component of the server.
type Finding struct {
	// ID identifies the subject across observations and restarts. Name is what messages call it.
	ID, Name string
	// Health is progressing if it is not known yet.
	Health                  meta.Health
	Reason, Message, Advice string
	// OtherCauses holds further messages.
	OtherCauses []string
	Since       time.Time
	// Needs and Serves hold arbitrary keys. A problem can be explained by another that serves a key that it needs.
	Needs, Serves []string
}

func (f *Finding) needsAttention() bool {
	return f.Health == meta.HealthFailing || f.Health == meta.HealthWarning
}

// reasons holds the worst health that has been seen with each reason.
type reasons map[string]meta.Health

// cover reports whether r has the reason of f, with a health that is at least as bad.
func (r reasons) cover(f *Finding) bool {
	return r[f.Reason] == f.Health || r[f.Reason] == meta.HealthFailing
}

func (r *reasons) add(f *Finding) {
	if *r == nil {
		*r = reasons{}
	}
	if !r.cover(f) {
		(*r)[f.Reason] = f.Health
	}
}

func (r reasons) failing() bool {
	for _, health := range r {
		if health == meta.HealthFailing {
			return true
		}
	}
	return false
}

// problem is a subject that needs attention, or recently did. The exported fields are stored.
type problem struct {
	Name  string    `json:"name"`
	Since time.Time `json:"since"`
	// EscalatedAt is when a warning turned into the latest failure, or zero. It does not change if the
	// failure returns within forgetAfter.
	EscalatedAt time.Time `json:"escalatedAt,omitzero"`
	// Told holds what has been reported and not resolved: either failures or warnings, whichever was reported last.
	Told       reasons   `json:"told,omitempty"`
	ToldAt     time.Time `json:"toldAt,omitzero"`
	RemindedAt time.Time `json:"remindedAt,omitzero"`
	// Explained holds what needs no message of its own, because it follows from the problem with the ID Cause.
	Explained reasons `json:"explained,omitempty"`
	Cause     string  `json:"cause,omitempty"`
	// AttributedAt is when Explained or Cause was last extended or replaced.
	AttributedAt time.Time `json:"attributedAt,omitzero"`
	// Recoveries counts the reported recoveries that were less than relapseTime apart from a new problem.
	Recoveries  int       `json:"recoveries,omitempty"`
	RecoveredAt time.Time `json:"recoveredAt,omitzero"`

	// last is the latest finding that needed attention. present reports whether it is the current one.
	last    Finding
	present bool
	// health is the current health, or empty if the subject does not exist.
	health meta.Health
	// goneAt is when the subject was first seen in order again, or zero.
	goneAt time.Time
	// failedAt is when the subject was last seen failing.
	failedAt time.Time
	// hidden measures how long the problem has been an effect that no message accounts for.
	hidden stopwatch
	// untold measures how long the problem has been news, and untoldFailure how long it has been so as a failure.
	untold, untoldFailure stopwatch
	// causeActiveAt is when the cause was assigned or last seen active.
	causeActiveAt time.Time
}

// stopwatch adds up the intervals in which a condition has held. It starts over after forgetAfter without any.
type stopwatch struct {
	total  time.Duration
	heldAt time.Time
}

func (s *stopwatch) tick(holds bool, now time.Time) {
	if holds {
		s.total += interval
		s.heldAt = now
	} else if now.Sub(s.heldAt) >= forgetAfter {
		s.total = 0
	}
}

// began returns when the problem began or, if it is a failure that followed a warning, when that failure did.
func (p *problem) began() time.Time {
	if p.last.Health == meta.HealthFailing && p.EscalatedAt.After(p.Since) {
		return p.EscalatedAt
	}
	return p.Since
}

// isNews reports whether p is in a state that no message accounts for.
func (p *problem) isNews() bool {
	return p.present && p.Told[p.last.Reason] != p.last.Health && !p.Explained.cover(&p.last)
}

// isEffect reports whether p is in a state that follows from its cause.
func (p *problem) isEffect() bool { return p.present && p.Explained.cover(&p.last) }

// isSpreading reports whether further problems may be attributed to p without a message. An old failure is not, or
// it would hide unrelated problems for as long as it lasts. One that has just ended is, because things restart then.
func (p *problem) isSpreading(now time.Time) bool {
	if !p.present {
		wasFailure := p.last.Health == meta.HealthFailing || p.Told.failing()
		return wasFailure && now.Sub(p.failedAt) < catchUpTime
	}
	return p.last.Health == meta.HealthFailing && (p.isNews() || now.Sub(p.ToldAt) < spreadTime)
}

func (p *problem) wasJustTold(now time.Time) bool {
	return len(p.Told) > 0 && now.Sub(p.ToldAt) < spreadTime
}

// isDue reports whether p should be reported now. For a failure, the time spent as a warning does not count.
// A warning that follows a message waits, because it often passes.
func (p *problem) isDue(now time.Time) bool {
	if p.last.Health == meta.HealthFailing {
		return p.isNews() && p.untoldFailure.total > patience
	}
	failureMayReturn := p.Told.failing() && now.Sub(p.failedAt) < demotionHold
	return p.isNews() && p.untold.total > patience && !p.wasJustTold(now) && !failureMayReturn
}

// markTold records a message about p. A warning and a failure replace each other, so that the return of either is news.
func (p *problem) markTold(now time.Time) {
	isFailure := p.last.Health == meta.HealthFailing
	if isFailure != p.Told.failing() {
		p.Told = nil
	}
	p.Told.add(&p.last)
	p.ToldAt = now
	p.untold = stopwatch{}
	// Otherwise, the message about a warning would delay that about a failure that alternates with it.
	if isFailure {
		p.untoldFailure = stopwatch{}
	}
	p.detach()
}

func (p *problem) goneFor(now time.Time, d time.Duration) bool {
	return !p.goneAt.IsZero() && now.Sub(p.goneAt) >= d
}

func (p *problem) detach() {
	p.Cause = ""
	p.Explained = nil
}

// tracker decides which messages follow from a series of observations. It does no I/O.
type tracker struct {
	problems map[string]*problem // by ID
	// reportedAt and resolvedAt are the times of the latest message of each type.
	reportedAt, resolvedAt time.Time
}

// newTracker continues with the result of [tracker.stored], which may be nil.
func newTracker(stored map[string]*problem, now time.Time) *tracker {
	t := &tracker{problems: map[string]*problem{}}
	for id, p := range stored {
		p.causeActiveAt = now
		// failedAt is not stored, so assume that the failure lasted until the restart.
		if p.Told.failing() {
			p.failedAt = now
		}
		t.problems[id] = p
	}
	return t
}

// stored returns the problems that a restart must not forget.
func (t *tracker) stored() map[string]*problem {
	kept := maps.Clone(t.problems)
	maps.DeleteFunc(kept, func(_ string, p *problem) bool { return len(p.Told) == 0 && p.Cause == "" && p.Recoveries == 0 })
	return kept
}

func (t *tracker) ids() []string { return slices.Sorted(maps.Keys(t.problems)) }

// observe records the findings of one interval. If complete is set, a subject without a finding no
// longer exists; otherwise its health is unknown.
func (t *tracker) observe(findings []Finding, complete bool, now time.Time) {
	seen := map[string]bool{}
	for _, f := range findings {
		seen[f.ID] = true
		t.record(f, now)
	}
	for id := range t.problems {
		switch {
		case seen[id]:
		case complete:
			t.record(Finding{ID: id}, now)
		default:
			t.record(Finding{ID: id, Health: meta.HealthProgressing}, now)
		}
	}
	t.attribute(now)
	for _, p := range t.problems {
		// The reason often changes as a failure unfolds, as from an unreachable host to a fenced one.
		stillFailing := p.last.Health == meta.HealthFailing && p.Told.failing()
		if p.isNews() && stillFailing && p.wasJustTold(now) {
			p.Told.add(&p.last)
		}
		// A problem that has been hidden for too long must not find a cause again before it is reported.
		awaitsReport := p.isNews() && p.hidden.total >= catchUpTime
		p.hidden.tick(t.isHidden(p) || awaitsReport, now)
		p.untold.tick(p.isNews(), now)
		p.untoldFailure.tick(p.isNews() && p.last.Health == meta.HealthFailing, now)
	}
}

func (t *tracker) record(f Finding, now time.Time) {
	p := t.problems[f.ID]
	if p == nil {
		if !f.needsAttention() {
			return
		}
		p = &problem{}
		t.problems[f.ID] = p
	}
	p.present = f.needsAttention()
	p.health = f.Health
	// A retry or a change of the spec makes an object progress for a while, which is not yet a recovery.
	undecided := f.Health == meta.HealthProgressing && len(p.Told) > 0
	switch {
	case p.present:
		if len(p.Told) == 0 && p.untold.total == 0 && p.Cause == "" {
			p.Since = cmp.Or(f.Since, now)
		}
		if f.Health == meta.HealthFailing {
			p.noteFailure(now)
		}
		p.Name = f.Name
		p.last = f
		p.goneAt = time.Time{}
	case undecided:
		p.goneAt = time.Time{}
	case p.goneAt.IsZero():
		p.goneAt = now
	}
}

// noteFailure records that the subject is failing now. Call it before p.last is updated.
func (p *problem) noteFailure(now time.Time) {
	// After a restart, only Told shows that there was a warning.
	wasWarning := !p.Told.failing() && (len(p.Told) > 0 || p.last.Health == meta.HealthWarning)
	if wasWarning && now.Sub(p.failedAt) >= forgetAfter {
		p.EscalatedAt = now
	}
	p.failedAt = now
}

// root returns the problem at the end of the chain of causes of p, which may be p.
func (t *tracker) root(p *problem) *problem {
	for t.problems[p.Cause] != nil {
		p = t.problems[p.Cause]
	}
	return p
}

// isHidden reports whether p is an effect of a failure that has not been reported, or was reported long before p was attributed to it.
func (t *tracker) isHidden(p *problem) bool {
	root := t.root(p)
	covered := root.Told.failing() && p.AttributedAt.Sub(root.ToldAt) < spreadTime
	return p.isEffect() && !covered
}

// leadsTo reports whether the chain of causes from p, inclusive, contains target.
func (t *tracker) leadsTo(p, target *problem) bool {
	for ; p != nil; p = t.problems[p.Cause] {
		if p == target {
			return true
		}
	}
	return false
}

// attribute finds causes for new problems, and detaches the problems that have outlasted theirs.
func (t *tracker) attribute(now time.Time) {
	ids := t.ids()
	serving := map[string][]string{}
	for _, id := range ids {
		for _, key := range t.problems[id].last.Serves {
			serving[key] = append(serving[key], id)
		}
	}
	for _, id := range ids {
		p := t.problems[id]
		if p.Cause != "" && t.problems[p.Cause] == nil {
			p.detach()
		}
		var candidates []string
		for _, key := range p.last.Needs {
			candidates = append(candidates, serving[key]...)
		}
		active := slices.DeleteFunc(slices.Clone(candidates), func(id string) bool {
			c := t.problems[id]
			return !c.isEffect() && c.health != meta.HealthFailing
		})
		spreading := func(id string) bool {
			c := t.problems[id]
			return !t.leadsTo(c, p) && t.root(c).isSpreading(now)
		}
		switch {
		case p.hidden.total >= catchUpTime:
			p.detach()
		case p.isNews():
			// A cause that has passed counts too: a VM that has failed over is healthy before its guest is.
			all := slices.Concat(active, candidates)
			if i := slices.IndexFunc(all, spreading); i >= 0 {
				p.explain(all[i], now)
			}
		case !p.isEffect():
		case slices.Contains(active, p.Cause):
			p.causeActiveAt = now
		default:
			if i := slices.IndexFunc(active, spreading); i >= 0 {
				p.explain(active[i], now)
			} else if now.Sub(p.causeActiveAt) >= catchUpTime {
				p.detach()
			}
		}
	}
}

func (p *problem) explain(cause string, now time.Time) {
	p.Cause = cause
	p.Explained.add(&p.last)
	p.AttributedAt = now
	p.causeActiveAt = now
}

// incident is a problem with all that follow from it, directly or not.
type incident struct {
	*problem
	effects []*problem
}

// incidents returns an incident for each problem that matches, the most urgent first.
func (t *tracker) incidents(matches func(*problem) bool) []incident {
	var found []incident
	index := map[*problem]int{}
	ids := t.ids()
	for _, id := range ids {
		if p := t.problems[id]; matches(p) {
			index[p] = len(found)
			found = append(found, incident{problem: p})
		}
	}
	for _, id := range ids {
		p := t.problems[id]
		for c := t.problems[p.Cause]; c != nil; c = t.problems[c.Cause] {
			if i, ok := index[c]; ok {
				found[i].effects = append(found[i].effects, p)
				break
			}
		}
	}
	rank := map[meta.Health]int{meta.HealthFailing: -1}
	slices.SortStableFunc(found, func(a, b incident) int {
		return cmp.Or(rank[a.last.Health]-rank[b.last.Health], len(b.effects)-len(a.effects))
	})
	return found
}

// open returns the incidents that have been reported and still last.
func (t *tracker) open() []incident {
	return t.incidents(func(p *problem) bool { return p.present && len(p.Told) > 0 })
}

// announce returns the messages that are due, and regards them as delivered.
func (t *tracker) announce(now time.Time) (messages []*message) {
	if now.Sub(t.reportedAt) >= patience {
		due := t.incidents(func(p *problem) bool { return p.isDue(now) })
		if len(due) > 0 {
			messages = append(messages, attentionMessage(due, now))
			t.reportedAt = now
		}
		for _, p := range due {
			p.markTold(now)
		}
	}
	if recovered := t.recovered(now); len(recovered) > 0 && now.Sub(t.resolvedAt) >= patience {
		t.resolvedAt = now
		messages = append(messages, recoveryMessage(recovered, now))
		for _, i := range recovered {
			i.Told = nil
			i.Recoveries = min(i.Recoveries+1, len(recoveryHolds)-1)
			i.RecoveredAt = now
			i.last = Finding{}
			for _, effect := range i.effects {
				effect.detach()
			}
		}
	}
	if reminder := t.remind(now); reminder != nil {
		messages = append(messages, reminder)
	}
	maps.DeleteFunc(t.problems, func(_ string, p *problem) bool {
		unrelated := len(p.Told) == 0 && p.Cause == ""
		return unrelated && p.goneFor(now, forgetAfter) && now.Sub(p.RecoveredAt) >= relapseTime
	})
	return messages
}

// remind returns a message with all open incidents if one of them has gone unmentioned for too long, or else nil.
func (t *tracker) remind(now time.Time) *message {
	open := t.open()
	forgotten := func(i incident) bool { return min(now.Sub(i.ToldAt), now.Sub(i.RemindedAt)) >= reminderTime }
	if !slices.ContainsFunc(open, forgotten) {
		return nil
	}
	for _, i := range open {
		i.RemindedAt = now
	}
	return reminderMessage(open, now)
}

// recovered returns the reported incidents that are over, including their effects.
func (t *tracker) recovered(now time.Time) []incident {
	over := t.incidents(func(p *problem) bool { return len(p.Told) > 0 && p.goneFor(now, recoveryHolds[p.Recoveries]) })
	return slices.DeleteFunc(over, func(i incident) bool { return slices.ContainsFunc(i.effects, (*problem).isEffect) })
}
