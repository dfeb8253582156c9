package provision

import (
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/tofu"
)

const (
	// repairBackoff is the number of checks to wait before repeating a repair that had no effect.
	repairBackoff = 12
	// checkRetry is the delay before retrying a drift check that the applier had no capacity for.
	checkRetry = 15 * time.Second
)

// drift is the latest drift finding and the action that follows from it.
type drift struct {
	changes []string      // addresses of the drifted resources
	repair  bool          // apply now
	check   bool          // plan now
	after   time.Duration // until the next check
}

func (d drift) condition() meta.Condition {
	var message string
	if len(d.changes) > 0 {
		message = "resources changed outside Freehold: " + cluster.Summarize(d.changes)
	}
	return cluster.Abnormal(cloudv1.ConditionDrifted, "ResourcesChanged", message, "NoDrift")
}

// checkDrift starts a drift check if one is due.
func (p *Provisioner) checkDrift(s *cluster.Snapshot, cfg *rendered) drift {
	now := time.Now()
	interval := p.Timing.Resync
	if suspectDeleted(s, 2*interval, now) {
		interval = min(interval, 2*p.Timing.YieldAfter)
	}
	d := decideDrift(s.Apply, cfg.goal(), cfg.applied(s.Apply), interval, now)
	if d.check {
		d.after = checkRetry
		if p.Applier.CheckDrift(specOf(s, cfg, "drift check")) {
			d.after = p.Timing.Resync // The applier wakes the tenant if it finds drift.
		}
	}
	return d
}

// decideDrift schedules periodic plans of an applied configuration. It does the same for a blocked
// one, because the cause may have been resolved.
func decideDrift(rec *apply.Record, goal string, applied bool, interval time.Duration, now time.Time) (d drift) {
	last := rec.Last
	blocked := last != nil && last.Result == string(tofu.Blocked) && last.Digest == goal
	checkable := applied || blocked
	if last == nil || rec.State == nil || !checkable {
		return drift{}
	}
	checked := last.At
	if c := rec.Drift; c != nil && c.Digest == goal && c.At.After(last.At) {
		checked = c.At
		d.changes = c.Changes
		recurring := slices.Equal(c.Changes, last.KnownDrift) && now.Sub(last.At) < repairBackoff*interval
		d.repair = applied && len(c.Changes) > 0 && !recurring
	}
	if !d.repair {
		d.after = max(0, interval-now.Sub(checked))
		d.check = d.after == 0
	}
	return d
}

// suspectDeleted reports whether a provisioned machine disconnected within the window. It may have
// been deleted at its provider, which a plan would reveal.
func suspectDeleted(s *cluster.Snapshot, window time.Duration, now time.Time) bool {
	return slices.ContainsFunc(s.Machines, func(m *cloud.Machine) bool {
		return cluster.Provisioned(m) && cluster.Disconnected(m) && now.Sub(*m.Status.DisconnectedAt) < window
	})
}
