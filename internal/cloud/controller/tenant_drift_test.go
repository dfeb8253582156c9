package controller

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/tofu"
)

func TestWhatToDoAboutDrift(t *testing.T) {
	const every = 5 * time.Minute
	now := time.Unix(10000, 0)
	ago := func(d time.Duration) time.Time { return now.Add(-d) }
	record := func(result tofu.Result, ended time.Duration, check *apply.Check) *apply.Record {
		return &apply.Record{
			State: &apply.StateInfo{Version: 1}, Last: &apply.Ended{Digest: "goal", Result: string(result), At: ago(ended)}, Check: check,
		}
	}
	seen := func(when time.Duration, differs ...string) *apply.Check {
		return &apply.Check{Digest: "goal", At: ago(when), Differs: differs}
	}
	repaired := func(ended time.Duration) *apply.Record {
		r := record(tofu.Succeeded, ended, seen(time.Second, "vm"))
		r.Last.Repaired = []string{"vm"}
		return r
	}
	for name, c := range map[string]struct {
		record  *apply.Record
		applied bool
		want    drift
	}{
		"nothing was applied yet":               {&apply.Record{}, false, drift{}},
		"something else is to be applied":       {record(tofu.Failed, time.Hour, nil), false, drift{}},
		"applied a moment ago":                  {record(tofu.Succeeded, time.Minute, nil), true, drift{after: 4 * time.Minute}},
		"applied a while ago":                   {record(tofu.Succeeded, time.Hour, nil), true, drift{check: true}},
		"looked at a moment ago":                {record(tofu.Succeeded, time.Hour, seen(time.Minute)), true, drift{after: 4 * time.Minute}},
		"looked at a while ago":                 {record(tofu.Succeeded, time.Hour, seen(every)), true, drift{check: true}},
		"looked at before it was applied":       {record(tofu.Succeeded, time.Minute, seen(time.Hour, "vm")), true, drift{after: 4 * time.Minute}},
		"something is not as it was made":       {record(tofu.Succeeded, time.Hour, seen(time.Second, "vm")), true, drift{differs: []string{"vm"}, repair: true}},
		"it is back after its repair":           {repaired(every), true, drift{differs: []string{"vm"}, after: every - time.Second}},
		"it is back after a long time":          {repaired(time.Hour), true, drift{differs: []string{"vm"}, repair: true}},
		"blocked a while ago":                   {record(tofu.Blocked, time.Hour, nil), false, drift{check: true}},
		"what is blocked is not repaired":       {record(tofu.Blocked, time.Hour, seen(time.Minute, "vm")), false, drift{differs: []string{"vm"}, after: 4 * time.Minute}},
		"another configuration was looked at":   {record(tofu.Succeeded, time.Hour, &apply.Check{Digest: "old", At: now, Differs: []string{"vm"}}), true, drift{check: true}},
		"another configuration that is blocked": {&apply.Record{State: &apply.StateInfo{}, Last: &apply.Ended{Digest: "old", Result: string(tofu.Blocked)}}, false, drift{}},
	} {
		t.Run(name, func(t *testing.T) {
			if d := cmp.Diff(c.want, drifted(c.record, "goal", c.applied, every, now), cmp.AllowUnexported(drift{})); d != "" {
				t.Errorf("(-want +got):\n%s", d)
			}
		})
	}
}
