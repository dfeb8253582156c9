package rollout

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/store"
)

func (c *cluster) deleteNode(name string, force bool) {
	c.update(func(tx store.Tx) error {
		_, err := c.ledger.DeleteNode(tx, ledger.Deletion{Node: name, Force: force})
		return err
	})
}

func (c *cluster) startByHand(node string) error {
	return c.store.Update(c.t.Context(), func(tx store.Tx) error {
		_, err := c.ledger.Declare(tx, ledger.Mutation{Node: node, Resource: stream, Verb: hubv1.VerbSetState, State: hubv1.StateRunning, ConfigVersion: v1})
		return err
	})
}

// loseMove stops the server and moves a replica without a trace in the database, as if that were then
// restored. The old node has not learned of the move, and the new one is cut off.
func (c *cluster) loseMove(from, to *machine) {
	c.stopServer()
	c.after(50, "")
	to.target = from.target
	to.until = time.Now().Add(agentv1.LeaseDuration)
	to.cut = true
}

func (c *cluster) wantStarts(n int) {
	c.t.Helper()
	if c.starts != n {
		c.t.Fatalf("the stream started %d times, want %d", c.starts, n)
	}
}

func slowUpdate(s *hubv1.RolloutSpec) { s.ConfigVersion, s.SoakSeconds = v2, new(30) }

// Each case begins with the replica on node a.
func TestOneReplica(t *testing.T) {
	for name, test := range map[string]func(c *cluster, a *machine){
		"partition": func(c *cluster, a *machine) {
			a.cut = true
			c.run(42)
			c.conditions("r", "")
			c.after(13, "b1")
			a.cut = false
			c.after(20, "b1")
			c.conditions("r", "Ready")
			c.desired("s1-")
		},
		"responses are lost": func(c *cluster, a *machine) {
			a.deaf = true
			c.after(55, "b1")
		},
		"drain skips unsuitable nodes": func(c *cluster, _ *machine) {
			c.editNode("b", func(n *hub.Node) { n.Status.Capabilities = nil })
			c.drain("c", true)
			c.drain("a", true)
			c.after(5, "a1")
			c.expect("r", hubv1.RolloutCompleted, "1 cordoned, 1 without the engine")
			c.drain("c", false)
			c.after(3, "c1")
			c.drain("a", false)
			c.after(10, "c1")
		},
		"the stop empties the buffer": func(c *cluster, a *machine) {
			a.backlog.Buffer.Messages = 7 // a count from before the stop
			c.drain("a", true)
			c.after(10, "b1")
			c.conditions("r", "Ready")
		},
		"a stuck buffer needs attention": func(c *cluster, a *machine) {
			a.backlog.Buffer.Messages = 7
			a.stranded = true
			c.drain("a", true)
			c.after(10, "b1")
			c.expect("r", hubv1.RolloutCompleted, "uncordon the node", "freehold drain node b")
			a.cut = true
			c.restartServer()
			c.run(60)
			c.expect("r", hubv1.RolloutCompleted, "node a: 7 buffered messages", "bring the node back")
			c.conditions("r", "BacklogLeft Stalled")
			a.cut = false
			c.drain("a", false)
			c.run(2)
			c.drain("b", true)
			c.after(10, "a1")
			c.conditions("r", "Ready")
		},
		"nodes lack a secret": func(c *cluster, _ *machine) {
			c.machines[1].startFailure = &hubv1.Failure{Class: hubv1.ClassTransient, Code: hubv1.CodeSecretMissing}
			c.machines[2].startFailure = c.machines[1].startFailure
			c.drain("a", true)
			c.after(60, "a1")
			c.wantStarts(2)
			c.expect("r", hubv1.RolloutCompleted, "no other node could start it", "rollout retry r")
			c.machines[2].startFailure = nil
			c.edit("r", func(s *hubv1.RolloutSpec) { s.Retries++ })
			c.after(20, "c1")
			c.conditions("r", "Ready")
			// The drain is complete, so node a is no longer an option.
			c.machines[2].cut = true
			c.after(90, "")
		},
		"first version on a node that cannot start it": func(c *cluster, a *machine) {
			c.edit("r", replicas(0))
			c.after(5, "")
			c.deleteRollout()
			a.startFailure = &hubv1.Failure{Class: hubv1.ClassPermanent, Code: hubv1.CodeCommandNotFound}
			c.create("r", v2, noSoak, replicas(1))
			c.after(150, "") // the machine acknowledges no commands, so the attempt must expire first
			c.expect("r", hubv1.RolloutRolledBack, hubv1.CodeCommandNotFound)
			c.edit("r", func(s *hubv1.RolloutSpec) { s.Retries++ })
			c.after(20, "b2")
			c.conditions("r", "Ready")
		},
		"drain lasts until the replica has started": func(c *cluster, _ *machine) {
			c.machines[1].deaf = true
			c.drain("a", true)
			c.after(10, "")
			c.expect("r", hubv1.RolloutCompleted, "node a: the replica returns here")
			c.machines[1].deaf = false
			c.after(10, "b1")
			c.conditions("r", "Ready")
		},
		"drain during the first version": func(c *cluster, _ *machine) {
			c.deleteRollout()
			c.create("r", v2, slowUpdate, replicas(1))
			c.after(5, "a2")
			c.drain("a", true)
			c.after(15, "a2")
			c.after(40, "b2")
		},
		"short partition": func(c *cluster, a *machine) {
			a.cut = true
			c.after(17, "a1")
			c.expect("r", hubv1.RolloutCompleted, "0 of 1", "does not renew its lease")
			a.cut = false
			c.after(11, "a1")
			c.conditions("r", "Ready")
			c.wantStarts(1)
		},
		"node stops matching": func(c *cluster, _ *machine) {
			c.edit("r", selector("name=c"))
			c.after(3, "c1")
			c.edit("r", selector("name=z"))
			c.after(5, "")
			c.expect("r", hubv1.RolloutCompleted, "0 of 1", "no other node matches")
		},
		"node is deleted": func(c *cluster, _ *machine) {
			c.deleteNode("a", false)
			c.after(3, "b1")
		},
		"node is deleted by force": func(c *cluster, _ *machine) {
			c.edit("r", func(s *hubv1.RolloutSpec) { s.ProgressDeadlineSeconds = 10 })
			c.deleteNode("a", true)
			c.restartServer()
			c.after(30, "a1")
			c.expect("r", hubv1.RolloutCompleted, "node a holds the lease")
			c.after(25, "b1")
		},
		"clone": func(c *cluster, a *machine) {
			c.clone(a)
			c.after(55, "a1")
			c.wantStarts(2)
		},
		"start by hand": func(c *cluster, _ *machine) {
			c.drain("a", true)
			c.after(3, "b1")
			for _, node := range []string{"a", "c"} {
				if _, refused := errors.AsType[*hub.NotPlacedError](c.startByHand(node)); !refused {
					c.t.Errorf("the start on %s was not refused", node)
				}
			}
			c.declare("b", hubv1.StateStopped, v1)
			c.after(60, "")
			c.conditions("r", "")
			c.must(c.startByHand("b"))
			c.after(3, "b1")
		},
		"short server outage": func(c *cluster, _ *machine) {
			c.stopServer()
			c.run(30)
			c.restartServer()
			c.after(60, "a1")
			c.wantStarts(1)
		},
		"long server outage": func(c *cluster, a *machine) {
			c.stopServer()
			c.after(100, "")
			a.cut = true
			c.restartServer()
			c.run(30)
			a.cut = false
			c.after(22, "a1")
			c.after(40, "a1")
		},
		"server outage with a dead node": func(c *cluster, _ *machine) {
			c.machines[2].cut = true
			c.run(60)
			c.stopServer()
			c.after(100, "")
			c.restartServer()
			c.after(45, "")
			c.expect("r", hubv1.RolloutCompleted, "the server has just started")
			c.after(8, "a1")
		},
		"the backup shows the holder offline": func(c *cluster, a *machine) {
			c.machines[2].cut = true
			c.run(60)
			c.loseMove(a, c.machines[2])
			c.restartServer()
			c.after(55, "a1")
		},
		"the backup lacks the holder's node": func(c *cluster, a *machine) {
			c.machines = append(c.machines, &machine{name: "d"})
			c.loseMove(a, c.machines[3])
			c.restartServer()
			c.after(55, "a1")
		},
		"drain after a server restart": func(c *cluster, _ *machine) {
			c.restartServer()
			c.drain("a", true)
			c.after(45, "a1")
			c.expect("r", hubv1.RolloutCompleted, "the server has just started")
			c.after(8, "b1")
		},
		"update after a server restart": func(c *cluster, _ *machine) {
			c.restartServer()
			c.edit("r", version(v2))
			c.after(15, "a2")
		},
		"server restart after the rollout is deleted": func(c *cluster, a *machine) {
			c.deleteRollout()
			c.run(5)
			c.restartServer()
			c.after(60, "a1")
			c.wantStarts(1)
			a.cut = true
			c.deleteNode("a", true) // only the stored lease now shows the copy
			c.restartServer()
			c.create("r", v1, noSoak, replicas(1))
			c.after(30, "a1")
			c.after(25, "b1")
		},
		"start by hand on an unselected node": func(c *cluster, _ *machine) {
			c.edit("r", selector("name=a"))
			if _, refused := errors.AsType[*hub.NotPlacedError](c.startByHand("c")); !refused {
				c.t.Error("the start was not refused")
			}
			c.after(5, "a1")
		},
		"completed job on a replaced machine": func(c *cluster, a *machine) {
			a.completed = true
			c.run(2)
			c.drain("a", true)
			*a = machine{name: "a", boot: hub.Boot{ID: "replacement", Seq: boot.Seq + 1}, deaf: true}
			c.after(70, "")
		},
		"all nodes are cut off": func(c *cluster, a *machine) {
			for _, m := range c.machines {
				m.cut = true
			}
			c.after(100, "")
			c.machines[1].cut = false
			c.run(5)
			a.cut = false
			c.after(20, "a1")
		},
		"the database loses the lease": func(c *cluster, a *machine) {
			a.cut = true
			c.drain("a", true)
			c.pass(time.Second)
			c.update(func(tx store.Tx) error { return tx.DeleteBlob("hub/leases/" + stream) })
			c.restartServer()
			c.after(55, "b1")
		},
		"paused": func(c *cluster, a *machine) {
			c.edit("r", state(hubv1.RolloutStatePaused))
			c.edit("r", version(v2))
			a.cut = true
			c.after(55, "b1")
		},
		"canceled and resumed": func(c *cluster, _ *machine) {
			c.edit("r", state(hubv1.RolloutStateCanceled))
			c.after(60, "a1")
			c.edit("r", state(hubv1.RolloutStateRunning))
			c.after(5, "a1")
			c.wantStarts(1)
		},
		"created again elsewhere": func(c *cluster, a *machine) {
			c.deleteRollout()
			c.after(60, "a1")
			a.cut = true
			c.create("r", v2, replicas(1), selector("name=c"))
			c.after(55, "c2")
		},
		"rollback": func(c *cluster, a *machine) {
			c.edit("r", slowUpdate)
			c.after(3, "a2")
			a.failure = refused
			c.after(5, "a1")
			c.expect("r", hubv1.RolloutRolledBack)
			a.cut = true
			c.after(55, "b1")
		},
		"node dies after its update": func(c *cluster, a *machine) {
			c.edit("r", slowUpdate)
			c.after(3, "a2")
			a.cut = true
			c.after(55, "b1")
			c.after(60, "b1")
			c.expect("r", hubv1.RolloutProgressing, "halted at node a")
			c.edit("r", func(s *hubv1.RolloutSpec) { s.Accepts++ })
			c.after(60, "b2")
			c.conditions("r", "Ready")
		},
		"drain during an update": func(c *cluster, _ *machine) {
			c.edit("r", slowUpdate)
			c.after(3, "a2")
			c.drain("a", true)
			c.after(50, "b1")
			c.expect("r", hubv1.RolloutProgressing, "before its update")
			c.after(20, "b2")
		},
		"rollback to a completed job": func(c *cluster, a *machine) {
			a.completed = true
			c.run(2)
			c.edit("r", slowUpdate)
			c.after(3, "a2")
			a.failure = refused
			c.after(5, "")
			c.expect("r", hubv1.RolloutRolledBack)
			c.wantStarts(2)
		},
		"completed job": func(c *cluster, a *machine) {
			a.completed = true
			c.run(2)
			c.drain("a", true)
			a.cut = true
			c.run(70)
			c.deleteNode("a", true)
			c.after(10, "")
			c.conditions("r", "Ready")
			c.edit("r", version(v2))
			c.after(3, "b2")
			if got := c.stream("b").Spec.Generation(); got != 1 {
				c.t.Errorf("generation = %d, so the earlier job was declared again", got)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, "abc", replicas(1), func(c *cluster) {
				test(c, c.machines[0])
				if c.most != 1 {
					c.t.Errorf("%d copies ran at once", c.most)
				}
			})
		})
	}
}

func TestScaleReplicas(t *testing.T) {
	withCluster(t, "abc", replicas(2), func(c *cluster) {
		for _, step := range []struct {
			n                   int
			running, conditions string
		}{{4, "a1 b1 c1", ""}, {1, "a1", "Ready"}, {0, "", "Ready"}, {2, "a1 b1", "Ready"}} {
			c.edit("r", replicas(step.n))
			c.after(5, step.running)
			c.conditions("r", step.conditions)
		}
		c.edit("r", func(s *hubv1.RolloutSpec) { s.Replicas = nil })
		c.run(5)
		c.stopServer()
		c.after(60, "a1 b1 c1")
	})
}

func TestReplicasCountOfflineCopiesWithoutLease(t *testing.T) {
	withCluster(t, "abc", noSoak, func(c *cluster) {
		c.machines[0].cut = true
		c.run(50)
		c.edit("r", replicas(1))
		c.after(60, "a1 b1")
		c.expect("r", hubv1.RolloutCompleted, "node a: it is offline and may still run")
		c.conditions("r", "")
		c.machines[1].cut = true
		c.after(70, "a1")
		c.machines[0].cut = false
		c.after(20, "a1")
		c.conditions("r", "Ready")
	})
}

func TestReplicasCountCopiesOnUnselectedNodes(t *testing.T) {
	withCluster(t, "ab", selector("name=a"), func(c *cluster) {
		c.edit("r", func(s *hubv1.RolloutSpec) { s.Selector, s.Replicas = "name=b", new(1) })
		c.after(10, "a1")
		c.expect("r", hubv1.RolloutCompleted, "freehold stop stream a/"+stream)
		c.conditions("r", "Stalled")
		c.machines[0].cut = true
		c.declare("a", hubv1.StateStopped, v1)
		c.after(60, "a1")
		c.machines[0].cut = false
		c.after(15, "b1")
		c.conditions("r", "Ready")
		if c.most != 1 {
			c.t.Errorf("%d copies ran at once", c.most)
		}

		// The nodes of another rollout do not count, and can be changed by hand.
		c.create("other", v1, noSoak, selector("name=a"))
		c.after(15, "a1 b1")
		c.declare("a", hubv1.StateStopped, v1)
		c.must(c.startByHand("a"))
		c.after(10, "a1 b1")
		c.conditions("r", "Ready")
	})
}

func TestRestartWaitsForMovingReplica(t *testing.T) {
	withCluster(t, "abc", replicas(2), func(c *cluster) {
		c.edit("r", func(s *hubv1.RolloutSpec) { s.Restarts, s.MaxUnavailable = 1, "1" })
		c.run(2)
		c.machines[2].deaf = true
		c.drain("a", true)
		c.after(10, "b1")
		if got := c.stream("b").Spec.Generation(); got != 1 {
			c.t.Errorf("generation = %d, so the only running replica was restarted", got)
		}
	})
}

func TestReplicasSpread(t *testing.T) {
	withCluster(t, "abc", replicas(1), func(c *cluster) {
		spec := get(c.fixture, hub.Rollouts, "r").Spec
		for _, name := range []string{"x", "y"} {
			spec.Stream = name
			c.update(func(tx store.Tx) error {
				return hub.Rollouts.Create(tx, &hub.Rollout{Name: name, Spec: spec})
			})
		}
		c.run(2)
		c.must(c.store.View(c.t.Context(), func(r store.Reader) error {
			loads, err := countReplicas(r, "")
			if got := fmt.Sprint(loads); got != "map[a:1 b:1 c:1]" {
				c.t.Errorf("loads = %s", got)
			}
			return err
		}))
	})
}

// disturb applies random faults and operations, and then ends the faults.
func (c *cluster) disturb(random *rand.Rand, n int) {
	delay := func() time.Duration { return time.Duration(random.IntN(45)) * time.Second }
	heal := func(m *machine) {
		m.cut, m.deaf = false, false
		m.requestDelay, m.responseDelay = 0, 0
	}
	for range 25 {
		m := c.machines[random.IntN(len(c.machines))]
		actions := []func(){
			func() { m.cut = true },
			func() { m.deaf = true },
			func() { m.requestDelay = delay() },
			func() { m.responseDelay = delay() },
			func() { heal(m) },
			func() { heal(m) },
			func() { c.clone(m) },
			func() { c.drain(m.name, random.IntN(2) == 0) },
			func() { _ = c.startByHand(m.name) },
			func() { c.edit("r", selector("name!="+m.name)) },
			func() { c.edit("r", version([]string{v1, v2}[random.IntN(2)])) },
			func() {
				c.stopServer()
				c.run(random.IntN(60))
				c.restartServer()
			},
			func() {
				c.deleteRollout()
				c.create("r", v1, noSoak, replicas(n))
			},
		}
		actions[random.IntN(len(actions))]()
		c.run(random.IntN(30))
	}
	for _, m := range c.machines {
		heal(m)
		c.drain(m.name, false)
	}
}

func TestReplicasNeverExceedTheirCount(t *testing.T) {
	// In the last two, a node returns with an old disk while its command is unfinished.
	seeds := []uint64{1, 2, 3, 4, 10818086546250216144, 2695047533614837613}
	if !testing.Short() {
		for range 20 {
			seeds = append(seeds, rand.Uint64())
		}
	}
	for _, seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			n := 1 + int(seed%2)
			withCluster(t, "abc", replicas(n), func(c *cluster) {
				c.disturb(rand.New(rand.NewPCG(seed, 0)), n)
				c.run(100)
				c.edit("r", version(v3))
				c.run(90)
				if c.most != n || len(c.running()) != n {
					c.t.Errorf("up to %d copies ran at once, and now %v; want %d", c.most, c.running(), n)
				}
				c.conditions("r", "Ready")
			})
		})
	}
}

func TestReplicaModelDetectsOverlap(t *testing.T) {
	for fromReceipt, want := range map[bool]int{false: 1, true: 2} {
		withCluster(t, "ab", replicas(1), func(c *cluster) {
			c.fromReceipt = fromReceipt
			c.machines[0].responseDelay = 30 * time.Second
			c.run(10)
			c.machines[0].cut = true
			c.run(60)
			if c.most != want {
				c.t.Errorf("fromReceipt=%t: %d copies ran at once, want %d", fromReceipt, c.most, want)
			}
		})
	}
}

func TestReplicaLeavesNodeThatCannotStartIt(t *testing.T) {
	for _, test := range []struct {
		failure hubv1.Failure
		want    string
	}{
		{hubv1.Failure{Class: hubv1.ClassPermanent, Code: hubv1.CodeCommandNotFound}, "c1"},
		{hubv1.Failure{Class: hubv1.ClassPermanent, Code: hubv1.CodeStartFailed}, "c1"},
		{hubv1.Failure{Class: hubv1.ClassTransient, Code: hubv1.CodeStartFailed}, ""},
	} {
		withCluster(t, "abc", replicas(1), func(c *cluster) {
			c.machines[1].startFailure = &test.failure
			c.drain("a", true)
			c.after(15, test.want)
		})
	}
}
