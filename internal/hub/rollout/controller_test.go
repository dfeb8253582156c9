package rollout

import (
	"fmt"
	"strings"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/store"
)

// withStable runs test after the rollout r has brought every node to v1.
func withStable(t *testing.T, names string, test func(*fixture)) {
	withFleet(t, names, func(fx *fixture) {
		fx.create("r", v1)
		fx.complete()
		test(fx)
	})
}

func TestWaves(t *testing.T) {
	withFleet(t, "abcdefgh", func(fx *fixture) {
		fx.create("r", v1, func(s *hubv1.RolloutSpec) { s.Waves, s.MaxUnavailable = []hubv1.Amount{"50%"}, "2" })
		fx.desired("1-------")
		fx.agent("a").run(nil)
		fx.pass(2 * soak) // in sync is not enough
		fx.expect("r", hubv1.RolloutProgressing, "canary: waiting for cfg-1 to become healthy on a")
		fx.agent("a").prove()
		fx.pass(soak - 2*time.Second)
		fx.expect("r", hubv1.RolloutProgressing, "stay healthy for 1m0s on a")
		fx.desired("1-------")
		fx.pass(2 * time.Second)
		fx.desired("111-----")
		fx.work()
		fx.desired("1111----")
		fx.wave()
		fx.desired("111111--")
		fx.expect("r", hubv1.RolloutProgressing, "wave 3 of 3")
		fx.conditions("r", "")
		fx.complete()
		fx.desired("11111111")
		fx.conditions("r", "Ready")
		if i := get(fx, hub.Operations, fx.stream("h").Spec.IntentID).Status; i.Principal != "rollout/r" || i.CorrelationID != "rollout-r" || i.Generation != 1 {
			t.Errorf("intent = %+v", i)
		}
		views, updates := fx.controlled.views.Load(), fx.controlled.updates.Load()
		fx.pass(24 * time.Hour)
		if fx.controlled.views.Load() != views || fx.controlled.updates.Load() != updates {
			t.Error("the controller used the store at rest")
		}
	})
}

func TestFailedCanaryRollsBack(t *testing.T) {
	for name, c := range map[string]struct {
		fail func(*agent)
		want string
	}{
		"degraded":  {func(a *agent) { a.run(nil); a.run(refused) }, "node a: output: connection refused (disconnected)"},
		"fell back": {(*agent).fallBack, "node a: output: connection refused (fell_back)"},
		"in soak":   {func(a *agent) { a.prove(); a.run(refused) }, "connection refused"},
		"deadline":  {func(a *agent) { a.run(nil); a.fx.pass(10 * time.Minute) }, "not healthy after 10m0s"},
		"rejected": {func(a *agent) {
			a.poll()
			f := &hubv1.Failure{Class: hubv1.ClassPermanent, Code: hubv1.CodeVariableMissing, Message: "SITE is not set"}
			a.report(agentv1.Report{Attempts: []agentv1.AttemptReport{{AttemptID: a.command.AttemptID, State: hubv1.AttemptFailed, Failure: f}}})
			a.fx.pass(time.Second)
		}, "SITE is not set (variable_missing)"},
	} {
		t.Run(name, func(t *testing.T) {
			withStable(t, "abc", func(fx *fixture) {
				fx.edit("r", version(v2))
				fx.desired("211")
				c.fail(fx.agent("a"))
				fx.desired("111")
				fx.expect("r", hubv1.RolloutRollingBack, c.want)
				fx.work()
				if s := fx.expect("r", hubv1.RolloutRolledBack, c.want); s.Nodes != (hubv1.RolloutNodes{Total: 3, Restored: 3}) || s.Wave != 1 {
					t.Errorf("nodes = %+v, wave = %d", s.Nodes, s.Wave)
				}
				fx.conditions("r", "Stalled")
				if g := fx.stream("b").Spec.Generation(); g != 1 {
					t.Errorf("node b has generation %d", g)
				}
				fx.edit("r", state(hubv1.RolloutStatePaused))
				fx.expect("r", hubv1.RolloutPaused, c.want)
				fx.edit("r", state(hubv1.RolloutStateRunning))
				fx.join("d")
				fx.desired("1111")
				fx.edit("r", retry)
				fx.desired("2111")
				fx.complete()
				fx.desired("2222")
			})
		})
	}
}

func TestFirstRolloutRestoresWhatEachNodeHad(t *testing.T) {
	withFleet(t, "abcdef", func(fx *fixture) {
		fx.declare("a", hubv1.StateRunning, v1)
		fx.declare("b", hubv1.StateStopped, v1)
		fx.declare("d", hubv1.StateRunning, v3)
		fx.declare("f", hubv1.StateRunning, v1)
		fx.work()
		fx.declare("f", hubv1.StateRunning, v2)
		fx.agent("f").fallBack()
		fx.create("r", v3, func(s *hubv1.RolloutSpec) { s.Canary = "0" })
		fx.desired("333333")
		fx.agent("c").setOnline(false)
		fx.agent("e").run(refused)
		fx.work()
		fx.desired("1sx3x1")
		fx.expect("r", hubv1.RolloutRolledBack)
		if v := fx.stream("b").Spec.Desired.ConfigVersion; v != v1 || fx.stream("d").Spec.Generation() != 1 {
			t.Errorf("node b is stopped at %s; node d has generation %d", v, fx.stream("d").Spec.Generation())
		}
		fx.join("g")
		fx.desired("1sx3x1-")
	})
}

func TestRollbackRespectsMaxUnavailable(t *testing.T) {
	withStable(t, "abcd", func(fx *fixture) {
		fx.edit("r", func(s *hubv1.RolloutSpec) { s.ConfigVersion, s.MaxUnavailable = v2, "1" })
		fx.wave()
		fx.work()
		fx.desired("2221")
		fx.agent("c").run(refused)
		for _, want := range []string{"2211", "1211", "1111"} {
			fx.desired(want)
			fx.expect("r", hubv1.RolloutRollingBack)
			fx.work()
		}
		fx.expect("r", hubv1.RolloutRolledBack)
	})
}

func TestRollbackStopsProtectedStream(t *testing.T) {
	withFleet(t, "ab", func(fx *fixture) {
		fx.create("r", v1, func(s *hubv1.RolloutSpec) { s.Canary = "0" })
		s := fx.stream("a")
		s.Annotations = map[string]string{meta.AnnotationProtected: "true"}
		fx.change(func(tx store.Tx) error { return hub.Streams.Update(tx, s) })
		fx.agent("b").run(refused)
		fx.work()
		fx.desired("sx")
		fx.expect("r", hubv1.RolloutRolledBack)
		if !meta.Protected(fx.stream("a").Annotations) {
			t.Error("the stream is no longer protected")
		}
		fx.edit("r", version(v2))
		fx.complete()
		fx.desired("22")
	})
}

func TestRollbackWaitsWhileNodeIsAhead(t *testing.T) {
	withStable(t, "abcd", func(fx *fixture) {
		fx.edit("r", func(s *hubv1.RolloutSpec) { s.ConfigVersion, s.Canary = v2, "0" })
		fx.work()
		fx.agent("d").setOnline(false)
		fx.agent("a").report(agentv1.Report{Streams: []agentv1.StreamReport{{
			StreamID: stream, State: hubv1.StateRunning, Generation: 9, ConfigVersion: v3,
			Target: hubv1.StreamTarget{State: hubv1.StateRunning, ConfigVersion: v3},
		}}})
		fx.agent("b").run(refused)
		fx.work()
		fx.desired("2122")
		fx.expect("r", hubv1.RolloutRollingBack, "node a is newer than the server's database")

		fx.declare("a", hubv1.StateRunning, v3)
		fx.work()
		fx.desired("3111")
		fx.expect("r", hubv1.RolloutRolledBack)
	})
}

func TestLostCommandIsNotAFailure(t *testing.T) {
	withStable(t, "ab", func(fx *fixture) {
		fx.edit("r", version(v2))
		fx.agent("a").poll()
		fx.pass(hub.DispatchLease)
		fx.change(func(tx store.Tx) error {
			_, err := fx.ledger.Advance(tx, "a")
			return err
		})
		if c := fx.stream("a").Status.Convergence; c.State != hubv1.ConvergenceDegraded {
			t.Fatalf("convergence = %+v", c)
		}
		fx.agent("a").prove()
		fx.complete()
	})
}

func TestUnhealthyNodes(t *testing.T) {
	breakAll := func(fx *fixture) {
		for _, a := range fx.agents {
			a.run(refused)
		}
		fx.edit("r", func(s *hubv1.RolloutSpec) { s.ConfigVersion, s.MaxUnavailable = v2, "1" })
		fx.desired("211")
	}
	t.Run("a fix rolls out", func(t *testing.T) {
		withStable(t, "abc", func(fx *fixture) {
			breakAll(fx)
			fx.complete()
			fx.conditions("r", "Ready")
		})
	})
	t.Run("a fix that does not work stops at the canary", func(t *testing.T) {
		withStable(t, "abc", func(fx *fixture) {
			breakAll(fx)
			fx.agent("a").run(refused)
			fx.desired("111")
			fx.expect("r", hubv1.RolloutRollingBack)
		})
	})
	t.Run("one broken site does not condemn a version", func(t *testing.T) {
		withStable(t, "abc", func(fx *fixture) {
			fx.agent("a").run(refused)
			fx.edit("r", version(v2))
			fx.desired("121")
			fx.wave()
			fx.agent("a").run(refused)
			fx.complete()
			fx.expect("r", hubv1.RolloutCompleted, "unhealthy on node a")
			fx.conditions("r", "Stalled")
		})
	})
}

func TestOfflineNodes(t *testing.T) {
	withFleet(t, "abc", func(fx *fixture) {
		fx.agent("c").setOnline(false)
		fx.create("r", v1)
		fx.agent("a").prove()
		fx.agent("a").setOnline(false) // while it soaks
		fx.edit("r", accept)
		fx.desired("11-")
		fx.agent("b").setOnline(false)
		fx.expect("r", hubv1.RolloutProgressing, "halted at node b")
		fx.edit("r", accept)
		fx.pass(24 * time.Hour)
		fx.expect("r", hubv1.RolloutProgressing, "waiting for a node to come online: a, b, c")
		fx.agent("b").setOnline(true)
		fx.complete()
		fx.expect("r", hubv1.RolloutCompleted, "cfg-1 runs on 1 of 3 nodes")
		fx.conditions("r", "Ready")
		fx.agent("a").setOnline(true)
		fx.agent("c").setOnline(true)
		fx.conditions("r", "")
		fx.wave()
		fx.expect("r", hubv1.RolloutCompleted, "3 of 3")
	})
}

func TestLateFailureIsOnlyReported(t *testing.T) {
	withStable(t, "ab", func(fx *fixture) {
		fx.edit("r", func(s *hubv1.RolloutSpec) { s.ConfigVersion, s.MaxUnavailable = v2, "1" })
		fx.complete()
		fx.join("c")
		fx.join("d")
		fx.desired("222-")
		fx.agent("c").run(refused)
		fx.agent("a").run(refused)
		fx.wave()
		fx.desired("2222")
		fx.expect("r", hubv1.RolloutCompleted, "cfg-2 is rolled out, but the stream is unhealthy on node a and 1 more")
		fx.agent("a").prove()
		fx.edit("r", retry)
		if a, c := fx.stream("a").Spec.Generation(), fx.stream("c").Spec.Generation(); a != 2 || c != 2 {
			t.Errorf("generations after the retry: a %d, c %d", a, c)
		}
		fx.wave()
		fx.conditions("r", "Ready")
		fx.declare("b", hubv1.StateStopped, "") // the earlier retry must not undo it
		fx.desired("2s22")
	})
}

func TestNewVersionMidway(t *testing.T) {
	withStable(t, "abcd", func(fx *fixture) {
		fx.edit("r", func(s *hubv1.RolloutSpec) { s.ConfigVersion, s.MaxUnavailable = v2, "1" })
		fx.wave()
		fx.desired("2211")
		fx.edit("r", version(v3))
		fx.desired("2311") // b was still being updated, so choosing a would make two nodes unavailable
		fx.agent("b").run(refused)
		fx.work()
		fx.desired("1111")
		fx.edit("r", version(v1))
		fx.complete()
		if g := fx.stream("d").Spec.Generation(); g != 1 {
			t.Errorf("node d has generation %d", g)
		}
	})
}

func TestPauseAndCancel(t *testing.T) {
	withStable(t, "abc", func(fx *fixture) {
		fx.edit("r", version(v2))
		fx.edit("r", state(hubv1.RolloutStatePaused))
		fx.wave()
		fx.join("d")
		fx.agent("a").run(refused)
		fx.expect("r", hubv1.RolloutPaused, "node a: output: connection refused")
		fx.desired("211-")
		fx.agent("a").prove()
		fx.edit("r", func(s *hubv1.RolloutSpec) { s.State, s.MaxUnavailable = hubv1.RolloutStateRunning, "1" })
		fx.desired("221-")

		fx.edit("r", state(hubv1.RolloutStateCanceled))
		fx.agent("b").run(refused)
		fx.join("e")
		fx.desired("221--")
		fx.expect("r", hubv1.RolloutCanceled)
		if c := fx.stream("a").Spec.Claim; c != nil {
			t.Errorf("claim after the cancellation: %+v", c)
		}
		fx.edit("r", state(hubv1.RolloutStateRunning))
		fx.agent("b").prove()
		fx.complete()
		fx.desired("22222")
	})
}

// A cancellation releases the canary, so the resumed rollout has no claim that says what it had.
func TestRollbackRestoresReleasedCanary(t *testing.T) {
	withStable(t, "abc", func(fx *fixture) {
		fx.edit("r", version(v2))
		fx.edit("r", state(hubv1.RolloutStateCanceled))
		fx.agent("a").fallBack()
		fx.edit("r", state(hubv1.RolloutStateRunning))
		fx.desired("221")
		fx.agent("b").run(refused)
		fx.desired("111")
		fx.work()
		fx.expect("r", hubv1.RolloutRolledBack)
	})
}

func TestManualChanges(t *testing.T) {
	withStable(t, "abc", func(fx *fixture) {
		fx.edit("r", version(v2))
		fx.declare("a", hubv1.StateRunning, v3)
		fx.desired("321")
		fx.agent("b").run(refused)
		fx.work()
		fx.desired("311")
		if s := fx.expect("r", hubv1.RolloutRolledBack); s.Nodes.Overridden != 1 || s.Problems[0].Node != "a" {
			t.Errorf("status = %+v", s)
		}
		fx.edit("r", retry)
		fx.change(func(tx store.Tx) error {
			s, err := fx.ledger.Stream(tx, "a", stream)
			if err == nil {
				_, err = fx.ledger.Cancel(tx, s.Spec.IntentID)
			}
			return err
		})
		fx.desired("221")
		fx.complete()
		fx.conditions("r", "Ready")
	})
}

func TestMembership(t *testing.T) {
	withFleet(t, "abc", func(fx *fixture) {
		fx.create("r", v1, selector("tier=edge"))
		fx.expect("r", hubv1.RolloutProgressing, `a node that matches the selector "tier=edge"`)
		for _, node := range []string{"a", "b", "c"} {
			fx.label(node, "tier", "edge")
		}
		fx.desired("1--")
		fx.label("a", "tier", "lab")
		fx.desired("11-")
		fx.change(func(tx store.Tx) error {
			_, err := fx.ledger.DeleteNode(tx, ledger.Deletion{Node: "b"})
			return err
		})
		fx.complete()
		fx.desired("1x1")
		fx.stop()
		fx.update(func(tx store.Tx) error {
			_, err := tx.Delete(hub.Rollouts.Kind.Name, "r", 0)
			return err
		})
		fx.start()
		fx.pass(time.Second)
		fx.desired("1x1")
		for _, a := range fx.agents {
			if s := fx.stream(a.name); s.Spec.Claim != nil || s.Labels[hub.LabelRollout] != "" {
				t.Errorf("%s is still claimed", s.Name)
			}
		}
	})
}

func TestConflict(t *testing.T) {
	withFleet(t, "abc", func(fx *fixture) {
		fx.create("z", v2, selector("name in (a)"))
		fx.create("r", v1, selector("name in (b,c)"))
		fx.complete()
		fx.edit("z", selector("")) // z is older, but r has claimed the nodes
		fx.wave()
		fx.desired("211")
		fx.conditions("r", "Conflict Ready")
		fx.conditions("z", "Conflict Stalled")
		fx.expect("z", hubv1.RolloutCompleted, "node b and 1 more: stream orders belongs to rollout r")
		fx.edit("r", state(hubv1.RolloutStateCanceled))
		fx.wave()
		fx.desired("222")
		fx.conditions("z", "Ready")
	})
}

func TestFiniteJobPasses(t *testing.T) {
	withFleet(t, "ab", func(fx *fixture) {
		fx.create("r", v1)
		a := fx.agent("a")
		a.poll()
		a.healthy = v1
		a.send(hubv1.StateCompleted, v1, nil)
		fx.complete()
		if g := fx.stream("a").Spec.Generation(); g != 1 {
			t.Errorf("the job has generation %d", g)
		}
	})
}

func TestDowntimeIsNeitherSoakNorDeadline(t *testing.T) {
	withFleet(t, "abc", func(fx *fixture) {
		fx.create("r", v1, func(s *hubv1.RolloutSpec) { s.Canary = "2" })
		fx.agent("a").prove()
		fx.stop()
		fx.pass(time.Hour)
		fx.start()
		fx.pass(time.Second)
		if s := fx.expect("r", hubv1.RolloutProgressing); s.Nodes != (hubv1.RolloutNodes{Total: 3, Soaking: 1, Updating: 1, Pending: 1}) {
			t.Errorf("nodes = %+v", s.Nodes)
		}
	})
}

func TestSilentCanaryDoesNotPass(t *testing.T) {
	for _, restarted := range []bool{false, true} {
		withFleet(t, "ab", func(fx *fixture) {
			fx.create("r", v1)
			fx.agent("a").prove()
			fx.silent.Store("a", time.Now())
			if restarted {
				fx.stop()
				fx.silent.Store("a", time.Time{})
				fx.start()
			}
			fx.pass(2 * soak)
			fx.desired("1-")
			fx.silent.Delete("a")
			fx.pass(silentRecheck + time.Second)
			fx.desired("11")
		})
	}
}

// TestKilledAfterEachTransaction fails in the second wave, under a controller that is replaced after
// a few writes.
func TestKilledAfterEachTransaction(t *testing.T) {
	for limit := range int64(3) {
		t.Run(fmt.Sprint(limit+1), func(t *testing.T) {
			withStable(t, "abcd", func(fx *fixture) {
				fx.stop()
				fx.edit("r", func(s *hubv1.RolloutSpec) { s.ConfigVersion, s.Waves, s.SoakSeconds = v2, []hubv1.Amount{"3"}, nil })
				for range 20 {
					fx.startLimited(limit + 1)
					fx.pass(time.Second)
					fx.stop()
					if fx.stream("c").Spec.Desired.ConfigVersion == v2 {
						fx.agent("c").run(refused)
					}
					fx.work()
				}
				fx.expect("r", hubv1.RolloutRolledBack, "node c")
				var generations []int64
				for _, a := range fx.agents {
					generations = append(generations, fx.stream(a.name).Spec.Generation())
				}
				if fx.desired("1111"); fmt.Sprint(generations) != "[3 3 3 1]" {
					t.Errorf("generations = %v", generations)
				}
			})
		})
	}
}

func TestLargeFleet(t *testing.T) {
	const nodes = 3 * batchSize
	withFleet(t, "", func(fx *fixture) {
		for i := range nodes {
			fx.join(fmt.Sprintf("node-%03d", i))
		}
		fx.create("r", v1, func(s *hubv1.RolloutSpec) { s.Canary = "0" })
		fx.desired(strings.Repeat("1", nodes))
		if n := fx.controlled.updates.Load(); n != 1+nodes/batchSize {
			t.Errorf("%d transactions, want one for the status and one for each batch", n)
		}
	})
}
