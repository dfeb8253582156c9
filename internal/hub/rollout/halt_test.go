package rollout

import (
	"testing"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/store"
)

func accept(s *hubv1.RolloutSpec) { s.Accepts++ }

func TestLostCanaryHalts(t *testing.T) {
	for change, begin := range map[string]func(*hubv1.RolloutSpec){"update": version(v2), "restart": restart} {
		for name, wayOut := range map[string]func(*fixture){
			"returns":  func(fx *fixture) { fx.agent("a").setOnline(true) },
			"accepted": func(fx *fixture) { fx.edit("r", accept) },
			"retried":  func(fx *fixture) { fx.edit("r", retry) },
			"deleted": func(fx *fixture) {
				fx.change(func(tx store.Tx) error {
					_, err := fx.ledger.DeleteNode(tx, ledger.Deletion{Node: "a"})
					return err
				})
			},
		} {
			t.Run(change+"/"+name, func(t *testing.T) {
				withStable(t, "abc", func(fx *fixture) {
					fx.edit("r", begin)
					fx.edit("r", accept) // there is nothing to accept yet
					fx.agent("a").setOnline(false)
					fx.pass(time.Hour)
					fx.generations("211")
					fx.conditions("r", "Stalled")
					wayOut(fx)
					fx.complete()
					fx.conditions("r", "Ready")
				})
			})
		}
	}
}

// withPassedCanary runs test when node a has passed v2, and b is the only other node that has it.
func withPassedCanary(t *testing.T, test func(*fixture)) {
	withStable(t, "abc", func(fx *fixture) {
		fx.edit("r", func(s *hubv1.RolloutSpec) {
			s.ConfigVersion, s.MaxUnavailable = v2, "1"
			s.SoakSeconds, s.ToleranceSeconds = new(0), new(60)
		})
		fx.work()
		fx.desired("221")
		test(fx)
	})
}

func TestLossSoonAfterPassingHalts(t *testing.T) {
	withPassedCanary(t, func(fx *fixture) {
		fx.silent.Store("a", time.Now())
		fx.pass(silentAfter)
		fx.work()
		fx.expect("r", hubv1.RolloutProgressing, "missed a heartbeat")
		fx.agent("a").setOnline(false)
		fx.pass(time.Hour)
		fx.expect("r", hubv1.RolloutProgressing, "halted at node a", "node_lost")
		fx.desired("221")
	})
}

func TestSoakNeedsReportFromItsEnd(t *testing.T) {
	withStable(t, "ab", func(fx *fixture) {
		fx.edit("r", version(v2))
		fx.work()
		fx.pass(soak - 5*time.Second)
		fx.silent.Store("a", time.Now())
		fx.pass(soak)
		fx.desired("21")
	})
}

func TestRebootLoopRollsBack(t *testing.T) {
	withPassedCanary(t, func(fx *fixture) {
		for range rebootLoop {
			fx.desired("221")
			fx.change(func(tx store.Tx) error {
				n, err := hub.Nodes.Get(tx, "a")
				if err != nil {
					return err
				}
				n.Status.SetBoot(hub.Boot{Seq: n.Status.Boot.Seq + 1}, time.Now())
				return hub.Nodes.Update(tx, n)
			})
			fx.agent("b").prove()
			fx.pass(30 * time.Second)
		}
		fx.expect("r", hubv1.RolloutRollingBack, "node_restarting")
	})
}

func TestToleranceForPassedNodes(t *testing.T) {
	t.Run("a short outage holds the rollout", func(t *testing.T) {
		withPassedCanary(t, func(fx *fixture) {
			fx.agent("a").run(refused)
			fx.work()
			fx.pass(50 * time.Second)
			fx.expect("r", hubv1.RolloutProgressing, "waiting up to 1m0s for the recovery of node a")
			fx.desired("221")
			fx.agent("a").run(nil)
			fx.complete()
		})
	})
	for name, fail := range map[string]func(*agent){
		"a long outage": func(a *agent) { a.run(refused); a.fx.pass(time.Minute) },
		"a crash loop":  func(a *agent) { a.run(&hubv1.Failure{Class: hubv1.ClassTransient, Code: hubv1.CodeCrashLoop}) },
		"a fallback":    (*agent).fallBack,
	} {
		t.Run(name+" rolls it back", func(t *testing.T) {
			withPassedCanary(t, func(fx *fixture) {
				fail(fx.agent("a"))
				fx.expect("r", hubv1.RolloutRollingBack, "node a")
			})
		})
	}
}

func TestSilenceOfNewRunHolds(t *testing.T) {
	withTraffic(t, loads{}, func(fx *fixture) {
		fx.edit("r", func(s *hubv1.RolloutSpec) { s.ConfigVersion, s.MaxUnavailable = v2, "1" })
		fx.flow(5*time.Second, loads{})
		fx.silent.Store("a", time.Now())
		fx.pass(6 * time.Second)
		fx.agent("b").prove()
		fx.expect("r", hubv1.RolloutProgressing, "node a, which has missed a heartbeat")
		fx.desired("221")
	})
}

func TestToleranceDuringLaterSoak(t *testing.T) {
	withStable(t, "ab", func(fx *fixture) {
		fx.edit("r", func(s *hubv1.RolloutSpec) { s.ConfigVersion, s.ToleranceSeconds = v2, new(60) })
		fx.wave()
		fx.work()
		for i := range 20 {
			fx.agent("b").run(refused)
			fx.pass(40 * time.Second)
			if i == 0 {
				fx.expect("r", hubv1.RolloutProgressing, "recovery of node b")
			}
			fx.agent("b").run(nil)
		}
		fx.desired("11")
	})
}
