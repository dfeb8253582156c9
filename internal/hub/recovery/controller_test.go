package recovery

import (
	"errors"
	"strings"
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// A node that was created again after the backup counts generations from the start.
func TestRecreatedNode(t *testing.T) {
	tests := map[string]struct {
		stream string
		// runs is what the node runs at generation 1. If it is nil, the node has no record of the stream.
		runs *config
		// stored, if set, is declared before the node enrolls.
		stored          hubv1.State
		want            meta.DifferenceType
		accept, enforce string
	}{
		"other config":      {orders, &lostStream, "", meta.DifferenceChanged, "running cfg-3", "running cfg-1"},
		"no stream":         {orders, nil, "", meta.DifferenceMissing, "absent cfg-1", "running cfg-1"},
		"removed in backup": {orders, &lostStream, hubv1.StateAbsent, meta.DifferenceUnknown, "running cfg-3", "absent cfg-1"},
		"other node config": {hubv1.NodeConfig, &lostNode, "", meta.DifferenceChanged, "running cfg-4", "running cfg-2"},
		"no node config":    {hubv1.NodeConfig, nil, "", meta.DifferenceMissing, "absent", "running cfg-2"},
	}
	for name, test := range tests {
		for resolution, command := range map[meta.Resolution]string{meta.ResolutionAccept: test.accept, meta.ResolutionEnforce: test.enforce} {
			t.Run(name+"/"+string(resolution), func(t *testing.T) {
				fx := newFixture(t)
				if test.stored != "" {
					fx.declare(test.stream, test.stored, "")
				}
				delete(fx.streams, test.stream)
				if test.runs != nil {
					fx.has(test.stream, 1, hubv1.StateRunning, *test.runs)
				}
				fx.enroll("unknown")
				fx.report()
				fx.report()
				fx.expectCommands()

				fx.resolve(fx.expectDifference(test.stream, test.want), resolution)
				fx.expectDifference(test.stream, "")
				fx.expectCommands(test.stream + " " + command)
			})
		}
	}
}

func TestRecreatedNodeIsSafeUntilItReports(t *testing.T) {
	fx := newFixture(t)
	fx.has(orders, 1, hubv1.StateRunning, lostStream)
	fx.enroll("unknown")
	fx.reconcile()
	fx.expectDifference(orders, "")
	fx.declare(orders, hubv1.StateStopped, "") // as a rollback does on an offline node
	fx.enroll("key-2")
	fx.report()
	fx.expectCommands()
	fx.expectDifference(orders, meta.DifferenceChanged)
}

func TestRecreatedNodeWithSameStreamsResumes(t *testing.T) {
	fx := newFixture(t)
	fx.has(orders, 1, hubv1.StateRunning, oldStream)
	fx.enroll("unknown")
	fx.report()
	fx.expectDifference(orders, "")
	fx.expectDifference(hubv1.NodeConfig, "")
	fx.expectCommands("orders running cfg-1")
}

func TestOrdinaryReenrollmentNeedsNoDecision(t *testing.T) {
	t.Run("a change is pending", func(t *testing.T) {
		fx := newFixture(t)
		fx.declare(orders, hubv1.StateStopped, "")
		fx.enroll(firstKey)
		fx.report()
		fx.expectCommands("orders stopped cfg-1")
	})
	t.Run("the node lost its data", func(t *testing.T) {
		fx := newFixture(t)
		clear(fx.streams)
		fx.enroll("")
		fx.report()
		fx.expectCommands(hubv1.NodeConfig+" running cfg-2", "orders running cfg-1")
	})
}

func TestInvalidConfigIsNotRecovered(t *testing.T) {
	for name, test := range map[string]struct {
		engine        hubv1.Engine
		content, want string
	}{
		"lint error":     {hubv1.EngineProcess, "invalid\x1b[2J", `line 1, column 1: invalid\x1b[2J`},
		"empty":          {hubv1.EngineProcess, "", "content: is required"},
		"too large":      {hubv1.EngineProcess, strings.Repeat("x", hubv1.MaxConfigSize+1), "must not be longer"},
		"unknown engine": {"shell", "true", "engine"},
	} {
		t.Run(name, func(t *testing.T) {
			fx := newFixture(t)
			fx.has(orders, 3, hubv1.StateRunning, config{"cfg-3", test.engine, test.content})
			fx.report()
			fx.expectFailure(orders, test.want, "freehold enforce stream-edge:orders")

			fx.resolve(fx.expectDifference(orders, meta.DifferenceChanged), meta.ResolutionEnforce)
			fx.expectCommands("orders running cfg-1")
		})
	}
}

func TestAcceptFailsWithoutLinter(t *testing.T) {
	fx := newFixture(t)
	fx.has(orders, 3, hubv1.StateRunning, lostStream)
	fx.report()
	fx.lintErr = errors.New("the linter is busy")
	fx.expectFailure(orders, "the linter is busy", "accept again")

	fx.lintErr = nil
	fx.resolve(fx.expectDifference(orders, meta.DifferenceChanged), meta.ResolutionAccept)
	fx.expectDifference(orders, "")
	fx.expectCommands()
}

func TestFailuresNameRemedy(t *testing.T) {
	for name, test := range map[string]struct {
		edit func(*fixture)
		want string
	}{
		"no response":        {func(fx *fixture) { delete(fx.configs, orders) }, "node is unreachable"},
		"other content":      {func(fx *fixture) { fx.configs[orders] = oldStream }, "sent another config"},
		"node configuration": {func(fx *fixture) { fx.has(orders, 3, hubv1.StateRunning, lostNode) }, "is a node configuration"},
		"no version name": {func(fx *fixture) {
			fx.has(orders, 3, hubv1.StateRunning, config{content: lostStream.content})
		}, "config_version is missing"},
	} {
		t.Run(name, func(t *testing.T) {
			fx := newFixture(t)
			fx.has(orders, 3, hubv1.StateRunning, lostStream)
			test.edit(fx)
			fx.report()
			fx.expectFailure(orders, test.want, "freehold run stream edge/orders -f FILE")

			fx.declare(orders, hubv1.StateRunning, oldStream.version)
			fx.reconcile()
			fx.expectDifference(orders, "")
			fx.expectCommands("orders running cfg-1")
		})
	}
}

func TestOfflineNode(t *testing.T) {
	fx := newFixture(t)
	fx.has(orders, 3, hubv1.StateRunning, lostStream)
	fx.has(hubv1.NodeConfig, 3, hubv1.StateStopped, oldNode)
	fx.report()
	fx.update(func(tx store.Tx) error {
		_, err := fx.Ledger.SetPresence(tx, edge, hubv1.PresenceOffline)
		return err
	})
	fx.reconcile()
	fx.expectText(fx.expectDifference(orders, meta.DifferenceChanged).Status.Accept.Refusal, "it is offline")
	// The database has this config, so the node is not needed.
	fx.resolve(fx.expectDifference(hubv1.NodeConfig, meta.DifferenceChanged), meta.ResolutionAccept)
	fx.expectDifference(hubv1.NodeConfig, "")

	fx.report()
	fx.resolve(fx.expectDifference(orders, meta.DifferenceChanged), meta.ResolutionAccept)
	fx.expectDifference(orders, "")
	fx.expectCommands()
}

func TestNodeConfiguration(t *testing.T) {
	fx := newFixture(t)
	fx.has(hubv1.NodeConfig, 3, hubv1.StateRunning, lostStream)
	fx.report()
	fx.expectFailure(hubv1.NodeConfig, "is a stream configuration", "freehold configure node edge -f FILE")

	// The version name is taken, so the node gets the same content under another one.
	fx.has(hubv1.NodeConfig, 4, hubv1.StateRunning, config{oldNode.version, hubv1.EngineNode, lostNode.content})
	fx.report()
	d := fx.expectDifference(hubv1.NodeConfig, meta.DifferenceChanged)
	if len(d.Status.Accept.Consequences)+len(d.Status.Enforce.Consequences) > 0 {
		t.Errorf("the finding announces a restart: %+v", d.Status.Finding)
	}
	fx.resolve(d, meta.ResolutionAccept)
	fx.expectCommands(hubv1.NodeConfig + " running cfg-3")
}

func TestProtectedStreamIsNotRemoved(t *testing.T) {
	for name, canceledRemoval := range map[string]bool{"running": false, "after a canceled removal": true} {
		t.Run(name, func(t *testing.T) {
			fx := newFixture(t)
			edit := func(f func(store.Tx, *hub.Stream) error) {
				fx.update(func(tx store.Tx) error {
					s, err := fx.Ledger.Stream(tx, edge, orders)
					if err != nil {
						return err
					}
					return f(tx, s)
				})
			}
			protect := func(value string) {
				edit(func(tx store.Tx, s *hub.Stream) error {
					s.Annotations = map[string]string{meta.AnnotationProtected: value}
					return hub.Streams.Update(tx, s)
				})
			}
			if canceledRemoval {
				fx.declare(orders, hubv1.StateAbsent, "")
				edit(func(tx store.Tx, s *hub.Stream) error {
					_, err := fx.Ledger.Cancel(tx, s.Spec.IntentID)
					return err
				})
			}
			protect("true")
			fx.has(orders, 9, hubv1.StateAbsent, oldStream)
			fx.report()
			fx.expectText(fx.expectDifference(orders, meta.DifferenceMissing).Status.Accept.Refusal, "is protected")

			protect("false")
			fx.reconcile()
			if !canceledRemoval {
				fx.resolve(fx.expectDifference(orders, meta.DifferenceMissing), meta.ResolutionAccept)
			}
			fx.expectDifference(orders, "")
		})
	}
}

func TestAcceptPausesRolloutThatWouldUndoIt(t *testing.T) {
	for name, test := range map[string]struct {
		state   hubv1.State
		version string
		failure *hubv1.RolloutProblem
		want    hubv1.RolloutState
	}{
		"same config":     {hubv1.StateRunning, "cfg-3", nil, hubv1.RolloutStateRunning},
		"other config":    {hubv1.StateRunning, "cfg-1", nil, hubv1.RolloutStatePaused},
		"stopped by hand": {hubv1.StateStopped, "cfg-3", nil, hubv1.RolloutStatePaused},
		"rolling back":    {hubv1.StateRunning, "cfg-3", &hubv1.RolloutProblem{Node: "other"}, hubv1.RolloutStatePaused},
	} {
		t.Run(name, func(t *testing.T) {
			fx := newFixture(t)
			r := &hub.Rollout{Name: "r"}
			r.Spec = hubv1.RolloutSpec{Stream: orders, ConfigVersion: test.version, State: hubv1.RolloutStateRunning}
			r.Status.Failure = test.failure
			fx.update(func(tx store.Tx) error { return hub.Rollouts.Create(tx, r) })
			fx.has(orders, 3, test.state, lostStream)
			fx.report()
			fx.resolve(fx.expectDifference(orders, meta.DifferenceChanged), meta.ResolutionAccept)
			fx.update(func(tx store.Tx) (err error) {
				r, err = hub.Rollouts.Get(tx, "r")
				return err
			})
			if r.Spec.State != test.want {
				t.Errorf("the rollout is %s, want %s", r.Spec.State, test.want)
			}
		})
	}
}
