package notify

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/testkit/property"
)

const (
	failing     = meta.HealthFailing
	warning     = meta.HealthWarning
	progressing = meta.HealthProgressing
	healthy     = meta.HealthHealthy
)

// timeline drives a tracker.
type timeline struct {
	t        *testing.T
	tracker  *tracker
	now      time.Time
	findings map[string]Finding
	sent     []*message
}

func newTimeline(t *testing.T) *timeline {
	now := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	return &timeline{t: t, tracker: newTracker(nil, now), now: now, findings: map[string]Finding{}}
}

func (l *timeline) set(name string, health meta.Health, reason string, needs ...string) {
	l.findings[name] = Finding{ID: name, Name: name, Health: health, Reason: reason, Needs: needs, Serves: []string{name}}
}

func (l *timeline) heal(names ...string) {
	for _, name := range names {
		l.set(name, healthy, "")
	}
}

func (l *timeline) pass(d time.Duration) {
	for range d / interval {
		l.now = l.now.Add(interval)
		l.tracker.observe(slices.Collect(maps.Values(l.findings)), true, l.now)
		l.sent = append(l.sent, l.tracker.announce(l.now)...)
	}
}

func (l *timeline) restart() {
	l.t.Helper()
	data, err := json.Marshal(l.tracker.stored())
	var stored map[string]*problem
	if err != nil || json.Unmarshal(data, &stored) != nil {
		l.t.Fatalf("cannot store %s: %v", data, err)
	}
	l.tracker = newTracker(stored, l.now)
}

// expect lets time pass, compares the titles of the messages since the last call, and returns their bodies.
func (l *timeline) expect(d time.Duration, want ...string) (bodies string) {
	l.t.Helper()
	l.pass(d)
	var got []string
	for _, m := range l.sent {
		got = append(got, strings.TrimPrefix(m.Title, "Freehold: "))
		bodies += m.Body
	}
	l.sent = nil
	if diff := cmp.Diff(want, got); diff != "" {
		l.t.Fatalf("messages (-want +got):\n%s\n%s", diff, bodies)
	}
	return bodies
}

func contains(t *testing.T, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("%q is missing from:\n%s", part, text)
		}
	}
}

func TestDeadHostIsOneMessage(t *testing.T) {
	l := newTimeline(t)
	l.set("node", failing, "offline", "vm") // noticed before its cause
	l.set("stream", warning, "node_offline", "node")
	l.pass(40 * time.Second)
	l.set("host", failing, "Unreachable")
	l.set("vm", failing, "HostUnreachable", "host")
	contains(t, l.expect(80*time.Second, "host is failing"), "Cause: Unreachable", "Also affected: node, stream, vm")

	l.restart()
	l.set("host", failing, "Fenced")
	l.set("machine", failing, "Unreachable", "vm")
	l.pass(3 * time.Minute)
	l.set("tenant", failing, "MachinesUnreachable", "machine")
	l.expect(3 * time.Hour)
	l.restart()
	l.expect(time.Hour)

	l.heal("host", "vm")
	l.set("tenant", warning, "APINotReady", "machine")
	l.expect(3 * time.Minute)
	l.heal("node", "stream", "machine", "tenant")
	contains(t, l.expect(time.Minute, "host no longer needs attention"), "host is healthy again", "machine, node, stream, tenant, vm")
	l.expect(2 * time.Hour)
	if len(l.tracker.problems) > 0 {
		t.Errorf("still tracking %v", l.tracker.ids())
	}
}

func TestProblemThatOutlastsItsCauseIsReported(t *testing.T) {
	for name, change := range map[string]func(*timeline) []string{
		"the host recovers": func(l *timeline) []string {
			l.heal("host")
			return []string{"host no longer needs attention", "vm is failing"}
		},
		"the VM fails on another host": func(l *timeline) []string {
			l.set("vm", failing, "BootFailed", "other")
			return []string{"vm is failing"}
		},
	} {
		t.Run(name, func(t *testing.T) {
			l := newTimeline(t)
			l.set("host", failing, "Unreachable")
			l.set("vm", failing, "HostUnreachable", "host")
			l.expect(2*time.Minute, "host is failing")
			l.expect(time.Hour, change(l)...)
		})
	}
}

func TestGuestOfAVMThatHasFailedOverIsNoNews(t *testing.T) {
	l := newTimeline(t)
	l.set("host", failing, "Unreachable")
	l.set("vm", warning, "FailingOver", "host")
	l.pass(30 * time.Second)
	l.heal("vm")
	l.pass(20 * time.Second)
	l.set("machine", failing, "Unreachable", "vm")
	l.pass(2 * time.Minute)
	l.heal("machine")
	l.expect(time.Hour, "host is failing")
}

func TestOldOrMildProblemHidesNothing(t *testing.T) {
	l := newTimeline(t)
	l.set("mild", warning, "UnknownVMs")
	l.set("old", failing, "Degraded")
	l.set("rollout", warning, "NodesOffline", "old")
	l.expect(2*time.Minute, "old and 1 more need attention")
	l.set("a", failing, "BootFailed", "mild")
	l.expect(time.Hour, "a is failing")
	l.set("b", failing, "BootFailed", "old")
	l.expect(time.Hour, "b is failing")
	l.set("rollout", failing, "Halted", "old")
	l.expect(time.Hour, "rollout is failing")
}

func TestWorseOrNewCauseIsReported(t *testing.T) {
	l := newTimeline(t)
	l.set("tenant", warning, "Paused")
	l.expect(2*time.Minute, "tenant needs attention")
	l.set("tenant", failing, "Blocked")
	l.expect(time.Hour, "tenant is failing")
	l.set("tenant", failing, "EtcdUnhealthy")
	l.expect(time.Hour, "tenant is failing")
	l.set("tenant", failing, "Blocked")
	l.expect(time.Hour)
}

func TestWarningSoonAfterAMessageIsReportedIfItLasts(t *testing.T) {
	l := newTimeline(t)
	l.set("host", failing, "Unreachable")
	l.expect(2*time.Minute, "host is failing")
	l.set("host", warning, "MeshIncomplete")
	l.expect(3 * time.Minute)
	l.set("host", warning, "VersionSkew")
	contains(t, l.expect(time.Hour, "host needs attention"), "VersionSkew")
}

func TestLastingProblemsShareAWeeklyReminder(t *testing.T) {
	l := newTimeline(t)
	skip := func(d time.Duration) { l.now = l.now.Add(d) }
	l.set("ca", warning, "Expiring")
	l.expect(2*time.Minute, "ca needs attention")
	skip(reminderTime / 2)
	l.set("tenant", warning, "Paused")
	l.expect(2*time.Minute, "tenant needs attention")
	for range 2 {
		skip(reminderTime / 2)
		l.expect(2*time.Minute, "ca and 1 more still need attention")
		l.restart()
		skip(reminderTime / 2)
		l.expect(2 * time.Minute)
	}
}

func TestProblemsThatExplainEachOtherAreReported(t *testing.T) {
	l := newTimeline(t)
	l.set("a", failing, "X", "a", "b")
	l.set("b", failing, "X", "a", "b")
	l.expect(time.Hour, "b is failing")
}

func TestBriefProblemsAreIgnored(t *testing.T) {
	l := newTimeline(t)
	for range 20 {
		l.set("host", failing, "Unreachable")
		l.pass(patience)
		l.heal("host")
		l.expect(3 * time.Minute)
	}
}

func TestBriefFailureDoesNotInheritTheAgeOfAWarning(t *testing.T) {
	for name, warningLasts := range map[string]time.Duration{"about to be reported": patience, "held back by a message": 10 * time.Minute} {
		t.Run(name, func(t *testing.T) {
			l := newTimeline(t)
			if warningLasts > patience {
				l.set("tenant", warning, "Paused")
				l.expect(2*time.Minute, "tenant needs attention")
			}
			l.set("tenant", warning, "QuorumAtRisk")
			l.expect(warningLasts)
			l.set("tenant", failing, "EtcdUnhealthy")
			l.expect(30 * time.Second)
			l.set("tenant", warning, "QuorumAtRisk")
			contains(t, l.expect(time.Hour, "tenant needs attention"), "warning since 2030-01-01 00:00:10", "QuorumAtRisk")
		})
	}
}

func TestFailureAfterAWarningHasItsOwnStart(t *testing.T) {
	l := newTimeline(t)
	l.set("tenant", warning, "QuorumAtRisk")
	l.expect(time.Hour, "tenant needs attention")
	l.restart()
	l.set("tenant", failing, "EtcdUnhealthy")
	contains(t, l.expect(time.Hour, "tenant is failing"), "failing since 2030-01-01 01:00:10")
	l.restart()
	contains(t, l.expect(reminderTime, "tenant still needs attention"), "failing since 2030-01-01 01:00:10")
	l.heal("tenant")
	contains(t, l.expect(time.Hour, "tenant no longer needs attention"), "lasted from 2030-01-01 00:00:10")
}

func TestEachFailureDuringALastingWarningIsReported(t *testing.T) {
	for _, reason := range []string{"EtcdUnhealthy", "QuorumAtRisk"} {
		l := newTimeline(t)
		l.set("tenant", warning, "QuorumAtRisk")
		l.expect(time.Hour, "tenant needs attention")
		for range 3 {
			l.set("tenant", failing, reason)
			l.expect(2*time.Minute, "tenant is failing")
			l.set("tenant", warning, "QuorumAtRisk")
			l.expect(demotionHold - interval)
			l.expect(time.Hour, "tenant needs attention")
			l.restart()
		}
	}
}

func TestCauseThatIsNeverReportedHidesNothing(t *testing.T) {
	for _, between := range []meta.Health{healthy, warning} {
		l := newTimeline(t)
		l.set("host", between, "UnknownVMs")
		l.pass(time.Hour)
		l.sent = nil
		l.set("vm", failing, "BootFailed", "host")
		for range 5 {
			l.set("host", failing, "Unreachable")
			l.pass(interval)
			l.set("host", between, "UnknownVMs")
			l.pass(170 * time.Second)
		}
		l.expect(0, "vm is failing")
	}
}

func TestEffectsThatOutlastTheirCauseDoNotHideEachOther(t *testing.T) {
	l := newTimeline(t)
	l.set("host", failing, "Unreachable")
	l.set("a", failing, "HostUnreachable", "host")
	l.set("b", failing, "HostUnreachable", "host")
	l.expect(2*time.Minute, "host is failing")
	l.heal("host")
	l.set("a", failing, "BootFailed", "host")
	l.pass(30 * time.Second)
	l.set("b", failing, "BootFailed", "host")
	l.expect(10*time.Minute, "host no longer needs attention", "a is failing", "b is failing")
}

func TestCauseThatKeepsProgressingHidesNothing(t *testing.T) {
	l := newTimeline(t)
	l.set("host", failing, "Unreachable")
	l.set("vm", failing, "HostUnreachable", "host")
	l.expect(2*time.Minute, "host is failing")
	l.set("host", progressing, "Starting")
	l.expect(7*time.Minute, "vm is failing")
}

func TestOldFlappingCauseHidesNothing(t *testing.T) {
	l := newTimeline(t)
	flap := func(d time.Duration) {
		for range d / time.Minute {
			l.set("host", failing, "Unreachable")
			l.pass(30 * time.Second)
			l.heal("host")
			l.pass(30 * time.Second)
		}
	}
	flap(time.Hour)
	l.expect(0, "host is failing")
	l.set("vm", failing, "BootFailed", "host")
	flap(2 * time.Minute)
	l.restart()
	flap(8 * time.Minute)
	l.expect(0, "vm is failing")
}

func TestIntermittentEffectOfABriefCauseIsReported(t *testing.T) {
	l := newTimeline(t)
	for step := range 30 * time.Minute / interval {
		l.heal("host", "vm")
		if step%13 == 0 {
			l.set("host", failing, "Unreachable")
		}
		if step%3 == 0 {
			l.set("vm", failing, "BootFailed", "host")
		}
		l.pass(interval)
	}
	l.expect(0, "vm is failing")
}

func TestRestartDoesNotHastenTheWarningAfterAFailure(t *testing.T) {
	l := newTimeline(t)
	l.set("host", failing, "Unreachable")
	l.expect(time.Hour, "host is failing")
	l.set("host", warning, "ClockSkew")
	l.restart()
	l.expect(demotionHold - time.Minute)
	l.expect(2*time.Minute, "host needs attention")
}

func TestFailureThatAlternatesWithAWarningIsReported(t *testing.T) {
	l := newTimeline(t)
	for range 20 {
		l.set("tenant", warning, "QuorumAtRisk")
		l.pass(50 * time.Second)
		l.set("tenant", failing, "EtcdUnhealthy")
		l.pass(interval)
	}
	l.expect(0, "tenant needs attention", "tenant is failing")
}

func TestFlappingCausesFewMessages(t *testing.T) {
	for _, c := range []struct {
		down, up time.Duration
		want     int
	}{
		{20 * time.Second, 20 * time.Second, 1},
		{2 * time.Minute, 3 * time.Minute, 3},
		{2 * time.Minute, 20 * time.Minute, 5},
	} {
		l := newTimeline(t)
		for range 50 {
			l.set("host", failing, "Unreachable")
			l.pass(c.down)
			l.heal("host")
			l.pass(c.up)
		}
		if len(l.sent) != c.want {
			t.Errorf("down for %s and up for %s: got %d messages, want %d", c.down, c.up, len(l.sent), c.want)
		}
		l.sent = nil
		l.expect(time.Hour, "host no longer needs attention")
	}
}

func TestUncertaintyIsNoRecovery(t *testing.T) {
	l := newTimeline(t)
	l.set("tenant", failing, "Failed")
	l.expect(2*time.Minute, "tenant is failing")
	l.set("tenant", progressing, "Reconciling")
	l.expect(time.Hour)
	for range 100 {
		l.now = l.now.Add(interval)
		l.tracker.observe(nil, false, l.now)
		l.sent = append(l.sent, l.tracker.announce(l.now)...)
	}
	l.set("tenant", failing, "Failed")
	l.expect(time.Hour)
	delete(l.findings, "tenant")
	contains(t, l.expect(time.Hour, "tenant no longer needs attention"), "tenant no longer exists")
}

func TestManyProblemsShareFewSmallMessages(t *testing.T) {
	l := newTimeline(t)
	for i := range 300 {
		name := fmt.Sprintf("n\u00f6de\r\nBcc: x%d", i)
		l.findings[name] = Finding{ID: name, Name: name, Health: failing, Message: strings.Repeat("\u00e9\n", 5000)}
		if i%30 == 0 {
			l.pass(interval)
		}
	}
	l.pass(5 * time.Minute)
	if len(l.sent) != 3 {
		t.Errorf("got %d messages, want one a minute while nodes fail", len(l.sent))
	}
	for _, m := range l.sent {
		if len(m.Title)+len(m.Body) > 3600 || strings.ContainsFunc(m.Title, func(r rune) bool { return r < ' ' || r > '~' }) {
			t.Errorf("got the title %q and %d bytes", m.Title, len(m.Body))
		}
	}
}

// After any history, a failure whose causes are in order is reported, and so is the recovery from everything.
func TestNoHistoryHidesAFailureOrARecovery(t *testing.T) {
	names := []string{"host", "a", "b", "machine"}
	needs := map[string][]string{"a": {"host"}, "b": {"host"}, "machine": {"a"}}
	pauses := []time.Duration{0, interval, 3 * interval, 8 * interval, 30 * interval, 100 * interval}
	property.Check(t, func(rt *rapid.T) {
		l := newTimeline(t)
		l.heal(names...)
		for range rapid.IntRange(1, 30).Draw(rt, "steps") {
			name := rapid.SampledFrom(names).Draw(rt, "name")
			health := rapid.SampledFrom([]meta.Health{failing, warning, progressing, healthy}).Draw(rt, "health")
			l.set(name, health, rapid.SampledFrom([]string{"X", "Y"}).Draw(rt, "reason"), needs[name]...)
			l.pass(rapid.SampledFrom(pauses).Draw(rt, "pause"))
			if rapid.IntRange(0, 9).Draw(rt, "restart") == 9 {
				l.restart()
			}
		}
		l.pass(time.Hour)
		for _, name := range names {
			hasFailingCause := slices.ContainsFunc(needs[name], func(cause string) bool {
				return l.findings[cause].Health == failing || l.tracker.problems[cause] != nil && l.tracker.problems[cause].isEffect()
			})
			if l.findings[name].Health == failing && !hasFailingCause && !l.tracker.problems[name].Told.failing() {
				rt.Fatalf("the failure of %s was not reported", name)
			}
		}
		l.heal(names...)
		l.pass(2 * time.Hour)
		if len(l.tracker.problems) > 0 {
			rt.Fatalf("still tracking %v", l.tracker.ids())
		}
	})
}
