package controller

import (
	"slices"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/tofu"
)

// drift is what is known of whether the world still is as it was made, and what to do about it.
type drift struct {
	// check: it is time to plan again. after: it will be in that time.
	check bool
	after time.Duration
	// differs names what is not as it was made. repair: an apply makes it so again; like every apply, it takes nothing
	// away that nobody asked to remove.
	differs []string
	repair  bool
}

// futileRepairs is how many checks pass before what a repair did not cure is repaired again.
const futileRepairs = 12

// drifted decides what to do about drift. What is applied is planned again every so often; so is what is blocked, for
// what stands in its way may be gone.
func drifted(rec *apply.Record, goal string, applied bool, every time.Duration, now time.Time) drift {
	last := rec.Last
	blocked := last != nil && last.Result == string(tofu.Blocked) && last.Digest == goal
	if last == nil || rec.State == nil || !applied && !blocked {
		return drift{}
	}
	var d drift
	seen := last.At
	if c := rec.Check; c != nil && c.Digest == goal && c.At.After(last.At) {
		seen = c.At
		d.differs = c.Differs
		// What is back right after it was repaired does not get well by that; it is tried now and then.
		again := slices.Equal(c.Differs, last.Repaired) && now.Sub(last.At) < futileRepairs*every
		d.repair = applied && len(c.Differs) > 0 && !again
	}
	if d.repair {
		return d
	}
	if wait := every - now.Sub(seen); wait > 0 {
		d.after = wait
		return d
	}
	d.check = true
	return d
}

// checkRetry is how long a check waits that found no place.
const checkRetry = 15 * time.Second

// lookForDrift adds to the verdict what there is to do about drift.
func (c *Tenant) lookForDrift(w *world, p *plan, v *verdict) {
	if v.apply || p.waits != "" {
		return
	}
	now := time.Now()
	applied := w.record.Applied == p.digest || w.record.Applied == p.goal()
	every := c.cfg.Resync
	if w.mayBeDeleted(2*c.cfg.Resync, now) {
		every = min(every, 2*c.cfg.Patience)
	}
	v.drift = drifted(w.record, p.goal(), applied, every, now)
	wait := v.drift.after
	switch {
	case v.drift.repair:
		v.apply, v.status, v.reason = true, cloud.ConditionFalse, "Applying"
		v.message = "repair " + list(v.drift.differs)
		return
	case v.drift.check && !c.cfg.Applier.Check(w.spec(p, "look for drift")):
		wait = checkRetry
	case v.drift.check:
		wait = c.cfg.Resync // it wakes the tenant when it has found something
	}
	if wait > 0 && (v.after == 0 || wait < v.after) {
		v.after = wait
	}
}

// mayBeDeleted: a machine that its provider made fell silent lately. Somebody may have deleted it there, which a plan tells.
func (w *world) mayBeDeleted(lately time.Duration, now time.Time) bool {
	return slices.ContainsFunc(w.machines, func(m *cloud.Machine) bool {
		return made(m) && away(m) && now.Sub(*m.Status.DisconnectedAt) < lately
	})
}

func (c *Tenant) reportDrift(s *cloud.TenantStatus, d drift) {
	if len(d.differs) > 0 {
		c.condition(s, cloud.ConditionDrifted, cloud.ConditionTrue, "Differs", "not as it was made any more: "+list(d.differs))
		return
	}
	c.clearCondition(s, cloud.ConditionDrifted, "AsApplied")
}
