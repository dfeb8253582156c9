package atlas

import (
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

func TestParseQuantities(t *testing.T) {
	check := func(parse func(string) (int64, error), cases map[string]int64) {
		for text, want := range cases {
			if got, err := parse(text); (err != nil) != (want == 0) || err == nil && got != want {
				t.Errorf("%q = %d, %v; want %d", text, got, err, want)
			}
		}
	}
	check(cmdutil.ParseCPUs, map[string]int64{"2": 2000, "1.5": 1500, ".1": 100, "1.001": 1001, "250m": 250, "0": 0, "-1": 0, "0.0001": 0, "2Gi": 0, "NaN": 0, "": 0})
	check(cmdutil.ParseSize, map[string]int64{
		"512Mi": 512, "2Gi": 2048, "1.5GiB": 1536, "2g": 2048, "20GB": 20480, "1Ti": 1 << 20,
		"2048": 0, "0Gi": 0, "0.3Gi": 0, "1Ki": 0, "Gi": 0, "99999999999999999999Ti": 0,
	})
}

func TestAssess(t *testing.T) {
	failed := []meta.Condition{
		{Type: meta.ConditionReady, Status: meta.ConditionFalse, Message: "no room"},
		{Type: meta.ConditionStalled, Status: meta.ConditionTrue, Message: "no room"},
	}
	draining := []meta.Condition{
		{Type: atlasv1.ConditionDrained, Status: meta.ConditionFalse, Message: "VMs remaining: 1"},
		{Type: meta.ConditionReady, Status: meta.ConditionTrue},
	}
	for name, tc := range map[string]struct {
		goal         resource.Goal
		observed     int64
		conditions   []meta.Condition
		drain        bool
		message, err string
	}{
		"stalled":               {goal: resource.Ready, observed: 2, conditions: failed, message: "no room", err: "no room"},
		"stalled by an old one": {goal: resource.Ready, observed: 1, conditions: failed},
		"deleted after a stall": {goal: resource.Deleted, observed: 2, conditions: failed, message: "no room"},
		"draining":              {goal: drained, observed: 2, conditions: draining, drain: true, message: "VMs remaining: 1"},
		"uncordoned":            {goal: drained, observed: 2, err: "the drain was canceled"},
	} {
		o := resource.NewObject(meta.Metadata{Generation: 2}, atlasv1.HostSpec{Drain: tc.drain}, meta.Readiness{ObservedGeneration: tc.observed, Conditions: tc.conditions})
		got := assess(o, tc.goal)
		if got.done || got.message != tc.message || (got.err != nil) != (tc.err != "") || got.err != nil && got.err.Error() != tc.err {
			t.Errorf("%s: %+v", name, got)
		}
	}
}

func TestDisplayPrintsEachTenthOnce(t *testing.T) {
	var out strings.Builder
	d := &display{screen: ui.NewScreen(&out, nil)}
	d.show("waiting", nil)
	d.show("waiting", nil)
	d.show("downloading (0%)", &atlasv1.Progress{TotalBytes: 100 << 20})
	d.show("downloading (9%)", &atlasv1.Progress{Bytes: 9 << 20, TotalBytes: 100 << 20})
	d.show("downloading (55%)", &atlasv1.Progress{Bytes: 55 << 20, TotalBytes: 100 << 20})
	d.show("retrying", &atlasv1.Progress{Bytes: 55 << 20})
	want := "waiting\ndownloading: 0 MiB of 100.0 MiB (0%)\ndownloading: 55.0 MiB of 100.0 MiB (55%)\nretrying: 55.0 MiB\n"
	if out.String() != want {
		t.Errorf("got\n%swant\n%s", &out, want)
	}
}
