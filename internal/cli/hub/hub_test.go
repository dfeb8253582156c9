package hub

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/cli/ui"
)

var epoch = time.Date(2026, 5, 28, 9, 0, 0, 0, time.UTC)

func TestDetectEngine(t *testing.T) {
	for content, engine := range map[string]hubv1.Engine{
		"input: {}": hubv1.EngineBenthos, "command: /bin/true": hubv1.EngineProcess, `{"command": "/bin/true"}`: hubv1.EngineProcess,
		"labels: {a: b}\n": hubv1.EngineNode, "a: 1\n": "", "input: [\noutput: {": hubv1.EngineBenthos, "command: {\n": hubv1.EngineProcess, "- 1\n": "",
	} {
		if got := detectEngine(content); got != engine {
			t.Errorf("%q: %q, want %q", content, got, engine)
		}
	}
}

func (p *convergence) at(d time.Duration) string {
	return "\n" + strings.Join(p.Lines(&ui.Screen{}, p.started.Add(d)), "\n") + "\n"
}

func TestConvergenceLines(t *testing.T) {
	accepted := &hubv1.StreamAccepted{NodeID: "local", StreamID: "orders", IntentID: "intent-4-17", Generation: 4, DesiredState: hubv1.StateRunning, ConfigVersion: "cfg-3", Convergence: hubv1.ConvergencePending}
	p := newConvergence("stream local/orders", accepted, epoch)
	p.observeStream(&hubv1.Stream{Desired: &hubv1.Desired{Generation: 3}, Convergence: hubv1.ConvergenceInSync, IntentID: "intent-3-16"}) // stale
	if diff := cmp.Diff("\n⠋ stream local/orders  pending  0.0s\n    desired    running, generation 4, cfg-3\n", p.at(0)); diff != "" {
		t.Error(diff)
	}
	next := epoch.Add(4 * time.Second)
	s := &hubv1.Stream{
		Desired: &hubv1.Desired{Generation: 4}, IntentID: "intent-4-17", Convergence: hubv1.ConvergenceDegraded, ConvergenceReason: "start_failed",
		Observed: &hubv1.Observed{State: hubv1.StateFailed, Generation: 4, ConfigVersion: "cfg-3"},
	}
	p.observeStream(s)
	p.observeOperation(&hubv1.Operation{
		State: hubv1.IntentRetrying, Attempts: 2, Attempt: &hubv1.OperationAttempt{State: hubv1.AttemptFailed}, Retry: hubv1.RetryState{Count: 2, Budget: 10, NextAt: &next},
	})
	if diff := cmp.Diff(`
⠋ stream local/orders  degraded: start_failed  1.0s
    desired    running, generation 4, cfg-3
    observed   failed, generation 4, cfg-3
    attempt    failed on the node (attempt 2); retrying in 3.0s, attempt 3 of 10
`, p.at(time.Second)); diff != "" {
		t.Error(diff)
	}
	s = &hubv1.Stream{Desired: s.Desired, IntentID: s.IntentID, Convergence: hubv1.ConvergenceInSync, Observed: &hubv1.Observed{State: hubv1.StateRunning, Generation: 4, ConfigVersion: "cfg-3"}}
	p.observeStream(s)
	if done, err := p.Done(); !done || err != nil {
		t.Fatal(done, err)
	}
	if got := p.at(6 * time.Second); !strings.Contains(got, "✓ stream local/orders  in_sync  6.0s") {
		t.Error(got)
	}
}

func TestConvergenceIgnoresFailureOfReplacedVersion(t *testing.T) {
	p := newConvergence("stream local/orders", &hubv1.StreamAccepted{Generation: 4, ConfigVersion: "cfg-3"}, epoch)
	for _, version := range []string{"cfg-2", "cfg-3"} {
		notes := p.observeStream(&hubv1.Stream{Desired: &hubv1.Desired{Generation: 4}, Observed: &hubv1.Observed{
			State: hubv1.StateRunning, Generation: 4, ConfigVersion: version, Failure: &hubv1.Failure{Message: version + " is disconnected"},
		}})
		if warned := slices.ContainsFunc(notes, func(n ui.Note) bool { return n.Warning }); warned != (version == "cfg-3") {
			t.Errorf("%s: got %+v", version, notes)
		}
	}
}

func TestTopSortsByCPUAndFitsHeight(t *testing.T) {
	v, later := &topView{sortBy: "cpu"}, epoch.Add(10*time.Second)
	var rows []topRow
	for _, name := range []string{"a", "b", "c", "d", "e", "f"} {
		row := topRow{stream: hubv1.Stream{NodeID: "local", StreamID: name, Convergence: hubv1.ConvergencePending}, metrics: &hubv1.StreamMetrics{ReportedAt: &epoch}}
		if name == "d" {
			row.history = []hubv1.MetricsPoint{{CPUCores: 2}, {CPUCores: 0.5}}
		}
		rows = append(rows, row)
	}
	v.update(rows)
	lines := v.lines(&ui.Screen{}, later, 8)
	if len(lines) != 6 || lines[0] != "6 streams, 6 pending" || !strings.HasPrefix(lines[2], "local   d ") || !strings.Contains(lines[2], "50%") || lines[5] != "… and 3 more" {
		t.Fatalf("%d lines:\n%s", len(lines), strings.Join(lines, "\n"))
	}
}
