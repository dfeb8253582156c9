package rollout

import (
	"testing"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
)

func TestRevertedCanary(t *testing.T) {
	for name, c := range map[string]struct {
		edit                 func(*hubv1.RolloutSpec)
		halted               bool
		desired, generations string
	}{
		"accept":        {accept, false, "222", "422"},
		"allow drops":   {func(s *hubv1.RolloutSpec) { s.Analysis.MinThroughputPercent = new(0) }, false, "222", "422"},
		"fix":           {version(v3), false, "333", "422"},
		"go back":       {version(v1), false, "111", "311"},
		"cancel":        {state(hubv1.RolloutStateCanceled), false, "111", "311"},
		"retry":         {retry, true, "111", "511"},
		"restart":       {restart, true, "111", "311"},
		"canary leaves": {selector("name!=a"), true, "111", "311"},
	} {
		t.Run(name, func(t *testing.T) {
			l := loads{v1: {delivered: 100}, v2: {filtered: 100}, v3: {delivered: 100}}
			withTraffic(t, l, func(fx *fixture) {
				fx.edit("r", version(v2))
				fx.flow(15*time.Second, l)
				fx.expect("r", hubv1.RolloutProgressing, "halted at node a", "earlier version")
				fx.desired("111")
				if got := fx.agent("a").command.RolledBackFrom; got != v2 {
					t.Errorf("the command rolls back from %q, want %s", got, v2)
				}

				fx.edit("r", c.edit)
				fx.flow(45*time.Second, l)
				fx.desired(c.desired)
				fx.generations(c.generations)
				if s := get(fx, hub.Rollouts, "r").Status; (s.Halt != nil) != c.halted || (s.Reverted != nil) != c.halted {
					t.Errorf("halt = %v, reverted = %v", s.Halt, s.Reverted)
				}
			})
		})
	}
}

func TestRevertFollowsCrashAfterStatusWrite(t *testing.T) {
	l := loads{v1: {delivered: 100}, v2: {filtered: 100}}
	withTraffic(t, l, func(fx *fixture) {
		fx.edit("r", version(v2))
		fx.edit("r", state(hubv1.RolloutStatePaused))
		fx.flow(15*time.Second, l)
		fx.stop()
		fx.startLimited(1)
		fx.flow(5*time.Second, l)
		fx.edit("r", state(hubv1.RolloutStateRunning))
		fx.expect("r", hubv1.RolloutProgressing, "earlier version")
		fx.desired("211")
		fx.restartServer()
		fx.pass(time.Second)
		fx.desired("111")
	})
}

func TestRevertible(t *testing.T) {
	running := hub.Baseline{State: hubv1.StateRunning, ConfigVersion: v1}
	job := running
	job.Completed = true
	broken := running
	broken.Unhealthy = true
	for name, c := range map[string]struct {
		claim hub.Claim
		want  bool
	}{
		"updated":       {hub.Claim{ConfigVersion: v2, Previous: running}, true},
		"adopted":       {hub.Claim{ConfigVersion: v1, Previous: running}, false},
		"restarted":     {hub.Claim{ConfigVersion: v1, Previous: running, Restarted: true}, false},
		"first version": {hub.Claim{ConfigVersion: v1, Previous: hub.Baseline{State: hubv1.StateAbsent}}, false},
		"repaired":      {hub.Claim{ConfigVersion: v2, Previous: broken}, false},
		"completed job": {hub.Claim{ConfigVersion: v2, Previous: job}, false},
	} {
		m := member{Node: &Node{Traffic: hub.Traffic{Run: figures(30, 90, 0, 10)}}, step: Step{Claim: &c.claim}}
		if got := m.revertible(); got != c.want {
			t.Errorf("%s: revertible = %t", name, got)
		}
	}
}

func TestToleratedOutageRevertsNothing(t *testing.T) {
	l := loads{v1: {delivered: 20}, v2: {delivered: 20}}
	withTraffic(t, l, func(fx *fixture) {
		fx.edit("r", func(s *hubv1.RolloutSpec) { s.ConfigVersion, s.ToleranceSeconds = v2, new(120) })
		fx.flow(35*time.Second, l)
		fx.desired("222")
		l["b"+v2] = load{outage: true}
		fx.flow(100*time.Second, l)
		fx.expect("r", hubv1.RolloutProgressing, "recovery of node b")
		delete(l, "b"+v2)
		fx.flow(time.Minute, l)
		fx.conditions("r", "Ready")
		fx.generations("222")
	})
}

func TestDelayedMessagesRevertNothing(t *testing.T) {
	usual := load{delivered: 20, filtered: 20}
	l := loads{v1: usual, v2: usual}
	for name, c := range map[string]struct {
		meanwhile loads
		maxWait   int
		message   string
	}{
		"a long batch":        {loads{v1: usual, v2: {batched: 20, filtered: 20}}, 30, "halted at node a"},
		"the producers pause": {nil, 180, "enough messages"},
	} {
		t.Run(name, func(t *testing.T) {
			withTraffic(t, l, func(fx *fixture) {
				fx.edit("r", func(s *hubv1.RolloutSpec) { s.ConfigVersion, s.Analysis.MaxWaitSeconds = v2, c.maxWait })
				fx.flow(45*time.Second, c.meanwhile)
				fx.expect("r", hubv1.RolloutProgressing, c.message)
				fx.flow(45*time.Second, l)
				fx.conditions("r", "Ready")
				fx.generations("222")
			})
		})
	}
}

// withLateNodes runs test after v2 has completed on node a, which is the only one that is selected.
func withLateNodes(t *testing.T, test func(*fixture, loads)) {
	l := loads{v1: {delivered: 20}, v2: {delivered: 20}, v3: {failed: 20}}
	withTraffic(t, l, func(fx *fixture) {
		fx.edit("r", func(s *hubv1.RolloutSpec) { s.ConfigVersion, s.Selector, s.ToleranceSeconds = v2, "name=a", new(40) })
		fx.flow(35*time.Second, l)
		fx.conditions("r", "Ready")
		test(fx, l)
	})
}

func TestLateCanaryToleratesShortOutage(t *testing.T) {
	for generations, later := range map[string]load{"222": {delivered: 20}, "232": {outage: true}} {
		withLateNodes(t, func(fx *fixture, l loads) {
			fx.edit("r", selector(""))
			fx.flow(10*time.Second, l)
			l["b"+v2] = load{outage: true}
			fx.flow(30*time.Second, l)
			fx.expect("r", hubv1.RolloutCompleted, "recovery of node b")
			l["b"+v2] = later
			fx.flow(30*time.Second, l)
			fx.generations(generations)
		})
	}
}

func TestLateCanaryAfterRollback(t *testing.T) {
	withLateNodes(t, func(fx *fixture, l loads) {
		fx.edit("r", version(v3))
		fx.flow(20*time.Second, l)
		l["b"+v2] = load{filtered: 20}
		fx.edit("r", selector(""))
		fx.flow(30*time.Second, l)
		fx.expect("r", hubv1.RolloutRolledBack, "cfg-2 has halted at node b", "rollout accept r")
		fx.desired("212")
		fx.edit("r", accept)
		fx.flow(30*time.Second, l)
		fx.desired("222")
	})
}
