package provision

import (
	"errors"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
	"freehold.dev/freehold/internal/cloud/controller/removal"
	"freehold.dev/freehold/internal/cloud/tofu"
)

func TestDecide(t *testing.T) {
	now := time.Unix(1000, 0)
	p := &rendered{digest: "new", slots: []string{"cp-0"}}
	ended := func(result tofu.Result, digest string) *apply.RunResult {
		return &apply.RunResult{Digest: digest, Result: string(result), Message: "why"}
	}
	blocked := ended(tofu.Blocked, "new")
	blocked.Plan = "p"
	for name, c := range map[string]struct {
		record   *apply.Record
		plan     *rendered
		blockers removal.Blockers
		apply    bool
		reason   string
	}{
		"nothing is applied yet":       {&apply.Record{}, p, nil, true, "Applying"},
		"applied":                      {&apply.Record{Applied: "new"}, p, nil, false, "Applied"},
		"older config applied":         {&apply.Record{Applied: "old"}, p, nil, true, "Applying"},
		"no control plane":             {&apply.Record{}, &rendered{blocker: "none"}, nil, false, "Waiting"},
		"applied except unreachable":   {&apply.Record{Applied: "new"}, &rendered{digest: "new", deferred: deferred{join: []string{"w-0"}}}, nil, false, "Waiting"},
		"applied, removal blocked":     {&apply.Record{Applied: "new"}, p, removal.Blockers{{Reason: removal.Blocked}}, false, "RemovalBlocked"},
		"applied, resetting":           {&apply.Record{Applied: "new"}, p, removal.Blockers{{Reason: removal.Resetting}}, false, "Resetting"},
		"applied, draining":            {&apply.Record{Applied: "new"}, p, removal.Blockers{{Reason: removal.Draining}}, false, "Draining"},
		"not applied, removal blocked": {&apply.Record{Applied: "old"}, p, removal.Blockers{{Reason: removal.Blocked}}, true, "Applying"},
		"failed, in backoff":           {&apply.Record{Failures: 1, RetryAt: now.Add(time.Second), Last: ended(tofu.Failed, "new")}, p, nil, false, "Failed"},
		"failed, backoff over":         {&apply.Record{Failures: 1, RetryAt: now, Last: ended(tofu.Failed, "new")}, p, nil, true, "Applying"},
		"older config failed":          {&apply.Record{Failures: 1, RetryAt: now.Add(time.Second), Last: ended(tofu.Failed, "old")}, p, nil, true, "Applying"},
		"blocked stays blocked":        {&apply.Record{Failures: 1, RetryAt: now, Last: ended(tofu.Blocked, "new")}, p, nil, false, "Blocked"},
		"the blocked plan is approved": {&apply.Record{Failures: 1, Last: blocked, Approval: &cloudv1.Approval{Plan: "p"}}, p, nil, true, "Applying"},
		"another plan is approved":     {&apply.Record{Failures: 1, Last: blocked, Approval: &cloudv1.Approval{Plan: "q"}}, p, nil, false, "Blocked"},
		"canceled":                     {&apply.Record{Hold: &apply.Hold{Config: "new"}}, p, nil, false, "Canceled"},
		"older config canceled":        {&apply.Record{Hold: &apply.Hold{Config: "old"}}, p, nil, true, "Applying"},
		"interrupted":                  {&apply.Record{Last: ended(tofu.Interrupted, "new")}, p, nil, true, "Applying"},
	} {
		t.Run(name, func(t *testing.T) {
			s := clustertest.New()
			s.Apply = c.record
			v := decide(s.Snapshot, c.plan, Constraints{RemovalBlockers: c.blockers}, now)
			if (v.reason == cloudv1.ReasonApplying) != c.apply || v.reason != c.reason {
				t.Errorf("decision = %+v", v)
			}
		})
	}
}

func TestManifestErrorDoesNotPreventApply(t *testing.T) {
	for applied, want := range map[string]string{"old": "Applying", "new": "ManifestsFailed"} {
		s := clustertest.New()
		s.Apply.Applied = applied
		d := decide(s.Snapshot, &rendered{digest: "new"}, Constraints{ManifestErr: errors.New("refused")}, clustertest.Now)
		if d.reason != want {
			t.Errorf("%s config applied: reason = %s, want %s", applied, d.reason, want)
		}
	}
}

func TestDecideDrift(t *testing.T) {
	const interval = 5 * time.Minute
	now := time.Unix(10000, 0)
	ago := func(d time.Duration) time.Time { return now.Add(-d) }
	record := func(result tofu.Result, ended time.Duration, check *apply.DriftCheck) *apply.Record {
		return &apply.Record{
			State: &apply.StateInfo{Version: 1}, Last: &apply.RunResult{Digest: "goal", Result: string(result), At: ago(ended)}, Drift: check,
		}
	}
	seen := func(when time.Duration, changes ...string) *apply.DriftCheck {
		return &apply.DriftCheck{Digest: "goal", At: ago(when), Changes: changes}
	}
	repaired := func(ended time.Duration) *apply.Record {
		r := record(tofu.Succeeded, ended, seen(time.Second, "vm"))
		r.Last.KnownDrift = []string{"vm"}
		return r
	}
	for name, c := range map[string]struct {
		record  *apply.Record
		applied bool
		want    drift
	}{
		"nothing was applied yet":    {&apply.Record{}, false, drift{}},
		"apply pending":              {record(tofu.Failed, time.Hour, nil), false, drift{}},
		"applied recently":           {record(tofu.Succeeded, time.Minute, nil), true, drift{after: 4 * time.Minute}},
		"applied long ago":           {record(tofu.Succeeded, time.Hour, nil), true, drift{check: true}},
		"checked recently":           {record(tofu.Succeeded, time.Hour, seen(time.Minute)), true, drift{after: 4 * time.Minute}},
		"check due":                  {record(tofu.Succeeded, time.Hour, seen(interval)), true, drift{check: true}},
		"checked before the apply":   {record(tofu.Succeeded, time.Minute, seen(time.Hour, "vm")), true, drift{after: 4 * time.Minute}},
		"drifted":                    {record(tofu.Succeeded, time.Hour, seen(time.Second, "vm")), true, drift{changes: []string{"vm"}, repair: true}},
		"recurs soon after a repair": {repaired(interval), true, drift{changes: []string{"vm"}, after: interval - time.Second}},
		"recurs long after a repair": {repaired(time.Hour), true, drift{changes: []string{"vm"}, repair: true}},
		"blocked long ago":           {record(tofu.Blocked, time.Hour, nil), false, drift{check: true}},
		"blocked is not repaired":    {record(tofu.Blocked, time.Hour, seen(time.Minute, "vm")), false, drift{changes: []string{"vm"}, after: 4 * time.Minute}},
		"older config checked":       {record(tofu.Succeeded, time.Hour, &apply.DriftCheck{Digest: "old", At: now, Changes: []string{"vm"}}), true, drift{check: true}},
		"older config blocked":       {&apply.Record{State: &apply.StateInfo{}, Last: &apply.RunResult{Digest: "old", Result: string(tofu.Blocked)}}, false, drift{}},
	} {
		t.Run(name, func(t *testing.T) {
			if d := cmp.Diff(c.want, decideDrift(c.record, "goal", c.applied, interval, now), cmp.AllowUnexported(drift{})); d != "" {
				t.Errorf("(-want +got):\n%s", d)
			}
		})
	}
}

func TestSuspectDeleted(t *testing.T) {
	now := time.Unix(10000, 0)
	for name, c := range map[string]struct {
		provisioned bool
		unreachable time.Duration
		want        bool
	}{
		"recently disconnected": {true, time.Minute, true},
		"long disconnected":     {true, time.Hour, false},
		"connected":             {true, 0, false},
		"not provisioned":       {false, time.Minute, false},
	} {
		s := clustertest.New().With("w", cloudv1.RoleWorker, 1, 0)
		m := s.At("w-0")
		if c.provisioned {
			m.Annotations[cluster.AnnotationOrigin] = cluster.OriginProvider
		}
		if since := now.Add(-c.unreachable); c.unreachable > 0 {
			m.Status.Connected, m.Status.DisconnectedAt = false, &since
		}
		if got := suspectDeleted(s.Snapshot, 10*time.Minute, now); got != c.want {
			t.Errorf("%s: %v", name, got)
		}
	}
}
