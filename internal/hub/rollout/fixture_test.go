package rollout

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/hub/presence"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
)

const (
	stream = "orders"
	soak   = time.Minute
	// v1 to v3 are the published config versions.
	v1, v2, v3 = "cfg-1", "cfg-2", "cfg-3"
)

var refused = &hubv1.Failure{Class: hubv1.ClassTransient, Code: hubv1.CodeDisconnected, Message: "output: connection refused"}

// fixture runs the controller on a real store and ledger in virtual time. The test plays the agents.
type fixture struct {
	t      *testing.T
	store  store.Store
	ledger *ledger.Ledger
	agents []*agent
	// presence holds the metrics. A new controller starts without any.
	presence *presence.Registry
	// controlled is the controller's view of the store.
	controlled *mortalStore
	stop       func()
	// silent holds the time of the last report of each node that has stopped sending heartbeats. The
	// time is zero if the server has restarted since.
	silent sync.Map
}

// mortalStore counts reads and writes, and fails all writes after the first limit.
type mortalStore struct {
	store.Store
	limit          int64
	views, updates atomic.Int64
}

func (s *mortalStore) View(ctx context.Context, f func(store.Reader) error) error {
	s.views.Add(1)
	return s.Store.View(ctx, f)
}

func (s *mortalStore) Update(ctx context.Context, f func(store.Tx) error) error {
	if n := s.updates.Add(1); s.limit > 0 && n > s.limit {
		return errors.New("killed")
	}
	return s.Store.Update(ctx, f)
}

// withFleet runs test with online nodes that are named by the letters of names.
func withFleet(t *testing.T, names string, test func(*fixture)) {
	bubble.Test(t, func(t *testing.T) {
		fx := &fixture{t: t, store: testkit.Store(t, append(hub.Kinds(), hub.Rollouts.Kind)...), ledger: ledger.New(ledger.Config{})}
		fx.presence = presence.New(time.Now)
		for _, content := range []string{"one", "two", "three"} {
			fx.update(func(tx store.Tx) error {
				_, _, err := fx.ledger.PublishConfig(tx, hubv1.EngineProcess, content, "", "ann")
				return err
			})
		}
		for name := range strings.SplitSeq(names, "") {
			fx.join(name)
		}
		fx.start()
		defer func() { fx.stop() }()
		test(fx)
	})
}

func (fx *fixture) start() { fx.startLimited(0) }

// startLimited starts a controller that can write limit times, or any number of times if it is 0.
func (fx *fixture) startLimited(limit int64) {
	log := slog.New(slog.DiscardHandler)
	fx.controlled = &mortalStore{Store: fx.store, limit: limit}
	fx.presence = presence.New(time.Now)
	m := reconcile.New(fx.store, log, prometheus.NewRegistry())
	if err := (&Controller{Store: fx.controlled, Ledger: fx.ledger, Logger: log, LastReport: fx.lastReport, FirstFullReport: reportedLongAgo, Traffic: fx.presence.Traffic}).Add(m); err != nil {
		fx.t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() { _ = m.Run(ctx) })
	fx.stop = func() {
		cancel()
		wg.Wait()
	}
}

func (fx *fixture) lastReport(node string) (time.Time, bool) {
	if v, ok := fx.silent.Load(node); ok {
		at, _ := v.(time.Time)
		return at, !at.IsZero()
	}
	return time.Now(), true
}

func (fx *fixture) pass(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}

func (fx *fixture) update(f func(store.Tx) error) {
	fx.t.Helper()
	if err := fx.store.Update(fx.t.Context(), f); err != nil {
		fx.t.Fatal(err)
	}
}

// change is like update, and lets the controller react.
func (fx *fixture) change(f func(store.Tx) error) {
	fx.t.Helper()
	fx.update(f)
	fx.pass(time.Second)
}

// create declares a rollout of all nodes with one canary, which edits may change.
func (fx *fixture) create(name, version string, edits ...func(*hubv1.RolloutSpec)) {
	fx.t.Helper()
	r := &hub.Rollout{Name: name, Spec: hubv1.RolloutSpec{
		Stream: stream, ConfigVersion: version, Canary: "1", MaxUnavailable: "100%", State: hubv1.RolloutStateRunning,
		SoakSeconds: new(int(soak.Seconds())), ProgressDeadlineSeconds: 600,
	}}
	for _, edit := range edits {
		edit(&r.Spec)
	}
	fx.change(func(tx store.Tx) error { return hub.Rollouts.Create(tx, r) })
}

func (fx *fixture) edit(name string, edit func(*hubv1.RolloutSpec)) {
	fx.t.Helper()
	fx.change(func(tx store.Tx) error {
		r, err := hub.Rollouts.Get(tx, name)
		if err != nil {
			return err
		}
		edit(&r.Spec)
		return hub.Rollouts.Update(tx, r)
	})
}

func version(v string) func(*hubv1.RolloutSpec) {
	return func(s *hubv1.RolloutSpec) { s.ConfigVersion = v }
}

func state(v hubv1.RolloutState) func(*hubv1.RolloutSpec) {
	return func(s *hubv1.RolloutSpec) { s.State = v }
}

func selector(v string) func(*hubv1.RolloutSpec) {
	return func(s *hubv1.RolloutSpec) { s.Selector = v }
}

func retry(s *hubv1.RolloutSpec) { s.Retries++ }

func get[S, T any](fx *fixture, kind store.Type[S, T], name string) (out *store.Resource[S, T]) {
	fx.t.Helper()
	err := fx.store.View(fx.t.Context(), func(r store.Reader) (err error) {
		out, err = kind.Get(r, name)
		return err
	})
	if errors.Is(err, store.ErrNotFound) {
		return &store.Resource[S, T]{}
	}
	if err != nil {
		fx.t.Fatal(err)
	}
	return out
}

func (fx *fixture) stream(node string) *hub.Stream {
	return get(fx, hub.Streams, hubv1.StreamName(node, stream))
}

// expect checks a rollout's phase and the parts of its message.
func (fx *fixture) expect(name string, phase hubv1.RolloutPhase, parts ...string) hubv1.RolloutStatus {
	fx.t.Helper()
	s := get(fx, hub.Rollouts, name).Status
	if s.Phase != phase {
		fx.t.Fatalf("rollout %s is %s, want %s: %s", name, s.Phase, phase, s.Message)
	}
	for _, part := range parts {
		if !strings.Contains(s.Message, part) {
			fx.t.Fatalf("message %q does not contain %q", s.Message, part)
		}
	}
	return s
}

// conditions checks the types of a rollout's true conditions.
func (fx *fixture) conditions(name, want string) {
	fx.t.Helper()
	var types []string
	s := get(fx, hub.Rollouts, name).Status
	for _, c := range s.Conditions {
		if c.Status == meta.ConditionTrue {
			types = append(types, c.Type)
		}
	}
	if got := strings.Join(types, " "); got != want {
		fx.t.Fatalf("true conditions = %q, want %q: %s", got, want, s.Message)
	}
}

// desired checks every node's desired state: the number of the running version, "s" for stopped,
// "x" for absent or "-" for never declared.
func (fx *fixture) desired(want string) {
	fx.t.Helper()
	var got strings.Builder
	for _, a := range fx.agents {
		switch d := fx.stream(a.name).Spec.Desired; {
		case d == nil:
			got.WriteString("-")
		case d.State == hubv1.StateAbsent:
			got.WriteString("x")
		case d.State == hubv1.StateStopped:
			got.WriteString("s")
		default:
			got.WriteString(strings.TrimPrefix(d.ConfigVersion, "cfg-"))
		}
	}
	if got.String() != want {
		fx.t.Fatalf("desired states = %s, want %s", &got, want)
	}
}

// declare changes a stream as an operator does.
func (fx *fixture) declare(node string, state hubv1.State, version string) {
	fx.t.Helper()
	fx.change(func(tx store.Tx) error {
		_, err := fx.ledger.Declare(tx, ledger.Mutation{Node: node, Resource: stream, Verb: hubv1.VerbSetState, State: state, ConfigVersion: version})
		return err
	})
}

func (fx *fixture) label(node, key, value string) {
	fx.t.Helper()
	fx.change(func(tx store.Tx) error {
		n, err := hub.Nodes.Get(tx, node)
		if err != nil {
			return err
		}
		n.Labels = map[string]string{key: value}
		return hub.Nodes.Update(tx, n)
	})
}

// work makes every online agent apply its command and prove it healthy.
func (fx *fixture) work() {
	fx.t.Helper()
	for _, a := range fx.agents {
		if !a.offline && a.poll() {
			a.healthy = a.command.ConfigVersion
			a.send(a.command.State, a.command.ConfigVersion, nil)
		}
	}
	fx.pass(time.Second)
}

// wave is work followed by the soak time.
func (fx *fixture) wave() {
	fx.t.Helper()
	fx.work()
	fx.pass(soak)
}

// complete runs rollout r until it has completed.
func (fx *fixture) complete() {
	fx.t.Helper()
	for range 10 {
		fx.wave()
	}
	fx.expect("r", hubv1.RolloutCompleted)
}

// agent calls the ledger the way the agent API does.
type agent struct {
	fx      *fixture
	name    string
	seq     int64
	offline bool
	command agentv1.Command
	healthy string
	// probation is reported as it is set.
	probation bool
	// periods and flow are the age and the totals of the current run.
	periods int
	flow    hubv1.Flow
}

var boot = hub.Boot{ID: "boot", Seq: 1}

func (fx *fixture) join(name string) *agent {
	fx.t.Helper()
	a := &agent{fx: fx, name: name}
	fx.agents = append(fx.agents, a)
	token, e := fx.ledger.NewEnrollment(0)
	fx.update(func(tx store.Tx) error {
		if _, err := fx.ledger.RegisterNode(tx, name, nil, e); err != nil {
			return err
		}
		_, err := fx.ledger.Enroll(tx, &agentv1.EnrollRequest{
			NodeID: name, EnrollmentToken: token, PublicKey: name, BootID: boot.ID, BootSeq: boot.Seq,
			Labels: map[string]string{"name": name},
		})
		return err
	})
	a.report(agentv1.Report{Full: true})
	fx.pass(time.Second)
	return a
}

func (fx *fixture) agent(name string) *agent {
	for _, a := range fx.agents {
		if a.name == name {
			return a
		}
	}
	panic(fmt.Sprintf("no agent %q", name))
}

func (a *agent) report(r agentv1.Report) {
	a.fx.t.Helper()
	a.seq++
	r.BootID, r.BootSeq, r.ReportSeq = boot.ID, boot.Seq, a.seq
	a.fx.update(func(tx store.Tx) error {
		_, err := a.fx.ledger.Report(tx, a.name, &r)
		return err
	})
	lock, err := a.fx.presence.LockReports(a.fx.t.Context(), a.name, a.name)
	if err != nil {
		a.fx.t.Fatal(err)
	}
	defer lock.Close()
	lock.Accept(&r)
}

// poll reports whether there was a command.
func (a *agent) poll() (ok bool) {
	a.fx.t.Helper()
	a.fx.update(func(tx store.Tx) error {
		commands, _, err := a.fx.ledger.Dispatch(tx, a.name, boot, 1)
		if ok = len(commands) > 0; ok {
			a.command = commands[0]
		}
		return err
	})
	return ok
}

func (a *agent) send(state hubv1.State, version string, failure *hubv1.Failure) {
	a.fx.t.Helper()
	a.report(agentv1.Report{
		Streams: []agentv1.StreamReport{{
			StreamID: stream, State: state, Generation: a.command.Generation, ConfigVersion: version, HealthyConfigVersion: a.healthy, Error: failure,
			Probation: a.probation, CompletedActions: strings.Fields(a.command.ActionID),
		}},
		Attempts: []agentv1.AttemptReport{{AttemptID: a.command.AttemptID, State: hubv1.AttemptSucceeded}},
	})
}

// run reports that the latest command's version runs, with a problem unless failure is nil. It does
// not prove the version healthy.
func (a *agent) run(failure *hubv1.Failure) {
	a.fx.t.Helper()
	a.poll()
	a.send(hubv1.StateRunning, a.command.ConfigVersion, failure)
	a.fx.pass(time.Second)
}

// prove reports that the latest command's version is healthy.
func (a *agent) prove() {
	a.fx.t.Helper()
	a.poll()
	a.healthy = a.command.ConfigVersion
	a.run(nil)
}

func (a *agent) fallBack() {
	a.fx.t.Helper()
	a.poll()
	a.send(hubv1.StateRunning, a.healthy, &hubv1.Failure{Class: hubv1.ClassPermanent, Code: hubv1.CodeFellBack, Message: refused.Message})
	a.fx.pass(time.Second)
}

func (a *agent) setOnline(online bool) {
	a.fx.t.Helper()
	presence := hubv1.PresenceOnline
	if a.offline = !online; a.offline {
		presence = hubv1.PresenceOffline
	}
	a.fx.change(func(tx store.Tx) error {
		_, err := a.fx.ledger.SetPresence(tx, a.name, presence)
		return err
	})
}

func reportedLongAgo(string) (time.Time, bool) { return time.Time{}, true }
