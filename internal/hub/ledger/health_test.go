package ledger

import (
	"errors"
	"testing"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
)

var (
	disconnected    = &hubv1.Failure{Class: hubv1.ClassTransient, Code: hubv1.CodeDisconnected, Message: "output: connection refused"}
	fellBack        = &hubv1.Failure{Class: hubv1.ClassPermanent, Code: hubv1.CodeFellBack, Message: "output: connection refused"}
	variableMissing = &hubv1.Failure{Class: hubv1.ClassPermanent, Code: hubv1.CodeVariableMissing, Message: "SITE is not set"}
)

// healthFixture has a node "n" whose versions prove healthy only on request, and operates on its stream "orders".
type healthFixture struct {
	*fixture
	a *agent
}

func newHealthFixture(t *testing.T) healthFixture {
	fx := newFixture(t)
	a := fx.online("n")
	a.unproved = true
	return healthFixture{fx, a}
}

// propose declares a new version, which the node does not receive yet.
func (fx healthFixture) propose(content string) *hub.Intent {
	fx.config = fx.publish(hubv1.EngineProcess, content)
	return fx.declare("n", "orders", hubv1.StateRunning)
}

// deploy runs a new version, which does not prove healthy yet.
func (fx healthFixture) deploy(content string) *hub.Intent {
	i := fx.propose(content)
	fx.a.work()
	return i
}

// deployHealthy runs a new version until it has proved healthy, and returns its name.
func (fx healthFixture) deployHealthy(content string) string {
	fx.deploy(content)
	fx.report(func(s *agentStream) { s.healthy = fx.config })
	return fx.config
}

func (fx healthFixture) report(change func(*agentStream)) {
	change(fx.a.disk["orders"])
	fx.a.sendReport(false)
}

func (fx healthFixture) fallBack() {
	fx.report(func(s *agentStream) { s.desired.ConfigVersion, s.failure = s.healthy, fellBack })
}

// expectRollback rolls back. An empty want means that there must be no version to return to.
func (fx healthFixture) expectRollback(want string) {
	fx.test.Helper()
	i, err := fx.tryDeclare(Mutation{Node: "n", Resource: "orders", Verb: hubv1.VerbConfigRollback})
	if want == "" && !errors.Is(err, hub.ErrNoRollback) || want != "" && (err != nil || i.Desired.ConfigVersion != want) {
		fx.test.Fatalf("rollback: got %+v, %v; want %q", i, err, want)
	}
}

func (fx healthFixture) expectNoCommands() {
	fx.test.Helper()
	fx.now = fx.now.Add(time.Hour)
	fx.advanceAll()
	fx.a.sendReport(true)
	if commands, _ := fx.a.poll(); len(commands) > 0 {
		fx.test.Fatalf("dispatched %+v", commands)
	}
}

func TestCompletedJobIsInSync(t *testing.T) {
	fx := newHealthFixture(t)
	i := fx.propose("job")
	commands, _ := fx.a.poll()
	fx.a.accept(commands[0])
	fx.report(func(s *agentStream) { s.state = hubv1.StateCompleted })
	fx.expect("n", "orders", "in_sync")
	fx.expectState(i.ID, hubv1.IntentConverged)
}

func TestUnhealthyStreamIsDegraded(t *testing.T) {
	fx := newHealthFixture(t)
	i := fx.propose("one")
	commands, _ := fx.a.poll()
	fx.a.accept(commands[0])
	fx.report(func(s *agentStream) { s.state, s.failure = hubv1.StateRunning, disconnected })
	fx.expect("n", "orders", "degraded disconnected")
	fx.expectState(i.ID, hubv1.IntentConverging)

	fx.report(func(s *agentStream) { s.failure = nil })
	fx.expect("n", "orders", "in_sync")
	fx.report(func(s *agentStream) { s.failure = disconnected })
	fx.expect("n", "orders", "degraded disconnected")
	fx.expectState(i.ID, hubv1.IntentConverged)
	fx.expectNoCommands()
	fx.report(func(s *agentStream) { s.failure = nil })
	fx.expect("n", "orders", "in_sync")
}

func TestFallbackBlocksConvergedIntent(t *testing.T) {
	fx := newHealthFixture(t)
	fx.deployHealthy("good")
	i := fx.deploy("bad")
	fx.expectState(i.ID, hubv1.IntentConverged)
	fx.fallBack()
	fx.expect("n", "orders", "blocked fell_back")
	if got := fx.intent(i.ID); got.State != hubv1.IntentBlocked || *got.Failure != *fellBack || got.FinishedAt != nil {
		t.Fatalf("got %+v", got)
	}
	fx.expectNoCommands()
	if got := fx.restart("n", "orders").Desired.ConfigVersion; got != i.Desired.ConfigVersion {
		t.Errorf("a restart runs %s, want the desired version %s", got, i.Desired.ConfigVersion)
	}
}

func TestFallbackStopsRetries(t *testing.T) {
	fx := newHealthFixture(t)
	fx.deployHealthy("good")
	fx.a.broken = &hubv1.Failure{Class: hubv1.ClassTransient, Code: "exit_status"}
	fx.expectState(fx.deploy("bad").ID, hubv1.IntentRetrying)
	fx.a.disk["orders"].state = hubv1.StateStarting
	fx.fallBack()
	fx.expectNoCommands()
}

func TestBlockedIntentFollowsNode(t *testing.T) {
	fx := newHealthFixture(t)
	fx.a.broken = variableMissing
	i := fx.deploy("one")
	fx.expect("n", "orders", "blocked variable_missing")
	other := &hubv1.Failure{Class: hubv1.ClassPermanent, Code: hubv1.CodeVariableMissing, Message: "ZONE is not set"}
	fx.report(func(s *agentStream) { s.failure = other })
	if got := fx.intent(i.ID).Failure; *got != *other {
		t.Errorf("failure = %+v, want %+v", got, other)
	}
	fx.report(func(s *agentStream) { s.failure = &hubv1.Failure{Class: hubv1.ClassTransient, Code: "exit_status"} })
	fx.expect("n", "orders", "degraded exit_status")
	fx.report(func(s *agentStream) { s.state, s.failure = hubv1.StateRunning, disconnected })
	fx.expect("n", "orders", "degraded disconnected")
	fx.expectState(i.ID, hubv1.IntentConverging)
	fx.expectNoCommands()
	fx.report(func(s *agentStream) { s.failure = nil })
	fx.expectState(i.ID, hubv1.IntentConverged)
}

func TestRollbackSkipsUnhealthyVersions(t *testing.T) {
	fx := newHealthFixture(t)
	good := fx.deployHealthy("good")
	fx.deploy("bad")
	fx.deploy("worse")
	fx.expectRollback(good)
	fx.expectRollback("") // the node still runs the worse version, and has not noticed its problem
	fx.a.work()
	fx.expectRollback("")
}

func TestRollbackForgetsVersionThatStoppedWorking(t *testing.T) {
	fx := newHealthFixture(t)
	first, second := fx.deployHealthy("first"), fx.deployHealthy("second")
	fx.expectRollback(first)
	fx.a.work()
	fx.fallBack()
	fx.expectRollback(second)
	fx.a.work()
	fx.expectRollback("")
}

func TestRollbackPrefersWorkingVersion(t *testing.T) {
	for _, failure := range []*hubv1.Failure{nil, disconnected} {
		fx := newHealthFixture(t)
		want := fx.deployHealthy("first")
		if second := fx.deploy("second"); failure == nil {
			want = second.Desired.ConfigVersion
		}
		fx.report(func(s *agentStream) { s.failure = failure })
		fx.propose("third")
		fx.expectRollback(want)
	}
}

func TestNodeCannotClaimUnassignedVersion(t *testing.T) {
	fx := newHealthFixture(t)
	foreign := fx.publish(hubv1.EngineProcess, "for another node")
	fx.deploy("own")
	fx.report(func(s *agentStream) { s.healthy, s.desired.ConfigVersion = foreign, foreign })
	fx.expectRollback("")
	if _, err := fx.cancel(fx.propose("next").ID); err != nil {
		t.Fatal(err)
	}
	if _, err := fx.tryDeclare(Mutation{Node: "n", Resource: "orders", Verb: hubv1.VerbRestart}); !errors.Is(err, hub.ErrNotRunning) {
		t.Errorf("restart: %v", err)
	}
	if s := fx.stream("n", "orders").Spec; s.Assigned(foreign) {
		t.Fatalf("%s became assigned: %+v", foreign, s)
	}
}

func TestMutationAfterCancel(t *testing.T) {
	restart, start := Mutation{Verb: hubv1.VerbRestart}, Mutation{State: hubv1.StateRunning}
	change := func(fx healthFixture) *hub.Intent { return fx.propose("canceled") }
	setState := func(s hubv1.State) func(healthFixture) *hub.Intent {
		return func(fx healthFixture) *hub.Intent { return fx.declare("n", "orders", s) }
	}
	for name, c := range map[string]struct {
		canceled func(healthFixture) *hub.Intent
		next     Mutation
		want     hubv1.State
	}{
		"change, restart": {change, restart, hubv1.StateRunning},
		"change, start":   {change, start, hubv1.StateRunning},
		"change, stop":    {change, Mutation{State: hubv1.StateStopped}, hubv1.StateStopped},
		"stop, restart":   {setState(hubv1.StateStopped), restart, hubv1.StateRunning},
		"delete, restart": {setState(hubv1.StateAbsent), restart, hubv1.StateRunning},
		"two changes, restart": {func(fx healthFixture) *hub.Intent {
			fx.propose("superseded")
			return change(fx)
		}, restart, hubv1.StateRunning},
	} {
		t.Run(name, func(t *testing.T) {
			fx := newHealthFixture(t)
			fx.deployHealthy("old")
			running := fx.deploy("running").Desired
			if _, err := fx.cancel(c.canceled(fx).ID); err != nil {
				t.Fatal(err)
			}
			c.next.Node, c.next.Resource = "n", "orders"
			i, err := fx.tryDeclare(c.next)
			if err != nil || i.Desired.State != c.want || i.Desired.ConfigVersion != running.ConfigVersion || i.Desired.ConfigDigest != running.ConfigDigest {
				t.Fatalf("got %+v, %v; want %s with %s", i, err, c.want, running.ConfigVersion)
			}
		})
	}
}

func TestMutationAfterCanceledFirstDeployment(t *testing.T) {
	fx := newHealthFixture(t)
	if _, err := fx.cancel(fx.propose("canceled").ID); err != nil {
		t.Fatal(err)
	}
	if _, err := fx.tryDeclare(Mutation{Node: "n", Resource: "orders", Verb: hubv1.VerbRestart}); !errors.Is(err, hub.ErrNotRunning) {
		t.Errorf("restart: %v", err)
	}
	var invalid *hub.ValidationError
	if _, err := fx.tryDeclare(Mutation{Node: "n", Resource: "orders", State: hubv1.StateRunning}); !errors.As(err, &invalid) || invalid.Field != "config_version" {
		t.Errorf("start: %v", err)
	}
	if _, err := fx.tryDeclare(Mutation{Node: "n", Resource: "orders", State: hubv1.StateAbsent}); err != nil {
		t.Errorf("delete: %v", err)
	}
}
