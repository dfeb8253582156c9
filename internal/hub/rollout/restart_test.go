package rollout

import (
	"fmt"
	"testing"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

func restart(s *hubv1.RolloutSpec) { s.Restarts++ }

// generations checks the desired generation of every node.
func (fx *fixture) generations(want string) {
	fx.t.Helper()
	got := ""
	for _, a := range fx.agents {
		got += fmt.Sprint(fx.stream(a.name).Spec.Generation())
	}
	if got != want {
		fx.t.Fatalf("generations = %s, want %s", got, want)
	}
}

func TestRestartInWaves(t *testing.T) {
	withStable(t, "abcdefg", func(fx *fixture) {
		fx.declare("e", hubv1.StateStopped, "")
		fx.agent("f").send(hubv1.StateCompleted, v1, nil)
		fx.agent("g").setOnline(false)
		fx.edit("r", func(s *hubv1.RolloutSpec) { s.Restarts, s.MaxUnavailable = 1, "2" })
		fx.conditions("r", "")
		fx.work()
		fx.expect("r", hubv1.RolloutRestarting, "canary")
		fx.generations("2111211")
		fx.pass(soak)
		fx.generations("2221211")
		fx.complete()
		fx.conditions("r", "Ready")
		fx.agent("g").setOnline(true)
		fx.join("h")
		fx.complete()
		fx.generations("22222121")
		fx.desired("1111s111")
		if fx.agent("g").command.ActionID == "" {
			t.Error("the command was not a restart")
		}
	})
}

func TestFailedRestartHarmsOneNode(t *testing.T) {
	withStable(t, "abc", func(fx *fixture) {
		fx.edit("r", func(s *hubv1.RolloutSpec) { s.SoakSeconds = new(0) })
		a := fx.agent("a")
		a.probation = true
		for i, again := range []func(*hubv1.RolloutSpec){restart, restart, retry} {
			fx.edit("r", again)
			a.run(nil)
			fx.pass(10 * time.Second)
			a.run(refused)
			fx.edit("r", accept)
			fx.pass(time.Hour)
			fx.expect("r", hubv1.RolloutRestarting, "halted at node a: output: connection refused")
			fx.conditions("r", "Stalled")
			fx.generations(fmt.Sprint(i+2, "11"))
		}
		a.probation = false
		fx.edit("r", restart)
		fx.complete()
		fx.generations("522")
	})
}

func TestRestartWaitsForRollback(t *testing.T) {
	withStable(t, "ab", func(fx *fixture) {
		fx.edit("r", version(v2))
		fx.edit("r", restart)
		fx.generations("21")
		fx.agent("a").run(refused)
		for range 3 {
			fx.wave()
		}
		fx.expect("r", hubv1.RolloutRolledBack)
		fx.desired("11")
		fx.generations("42")
	})
}

func TestRestartRepairsBrokenFleet(t *testing.T) {
	withStable(t, "abc", func(fx *fixture) {
		for _, a := range fx.agents {
			a.run(refused)
		}
		fx.edit("r", restart)
		fx.generations("211")
		fx.complete()
		fx.conditions("r", "Ready")
	})
}

func TestRestartAfterRollbackCountsItsNodes(t *testing.T) {
	withStable(t, "ab", func(fx *fixture) {
		fx.edit("r", version(v2))
		fx.agent("a").run(refused)
		fx.wave()
		fx.edit("r", restart)
		fx.wave()
		if n := fx.expect("r", hubv1.RolloutRestarting).Nodes; n.Updated != 1 || n.Restored != 0 {
			t.Errorf("nodes = %+v, want 1 updated", n)
		}
	})
}
