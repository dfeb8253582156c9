package recovery

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"testing"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

const (
	edge   = "edge"
	orders = "orders"
	// firstKey is the node's key in the database.
	firstKey = "key-1"
)

// config is a config version as a node knows it.
type config struct {
	version string
	engine  hubv1.Engine
	content string
}

var (
	oldStream = config{"cfg-1", hubv1.EngineProcess, "command: old"}
	oldNode   = config{"cfg-2", hubv1.EngineNode, "log_level: info"}
	// The database lacks these.
	lostStream = config{"cfg-3", hubv1.EngineProcess, "command: lost"}
	lostNode   = config{"cfg-4", hubv1.EngineNode, "log_level: debug"}
)

// fixture is a restored database with one node, whose stream and configuration are in sync at
// generation 2. The test plays the agent.
type fixture struct {
	*Controller
	t       *testing.T
	boot    hub.Boot
	seq     int64
	streams map[string]agentv1.StreamReport
	// configs holds what the node sends when it is asked for the config of a stream.
	configs map[string]config
	lintErr error
}

func newFixture(t *testing.T) *fixture {
	fx := &fixture{t: t, streams: map[string]agentv1.StreamReport{}, configs: map[string]config{}}
	fx.Controller = &Controller{
		Store:  testkit.Store(t, append(hub.Kinds(), hub.Rollouts.Kind, differences.Type.Kind)...),
		Ledger: ledger.New(ledger.Config{}), Linter: fx, FetchConfig: fx.fetchConfig,
	}
	fx.update(func(tx store.Tx) error {
		_, err := fx.Ledger.RegisterNode(tx, edge, nil, hub.Enrollment{})
		return err
	})
	fx.enroll("")
	fx.deploy(orders, oldStream)
	fx.deploy(hubv1.NodeConfig, oldNode)
	fx.report()
	return fx
}

func (fx *fixture) deploy(stream string, c config) {
	fx.t.Helper()
	fx.update(func(tx store.Tx) error {
		_, _, err := fx.Ledger.PublishConfig(tx, c.engine, c.content, "", "ann")
		return err
	})
	fx.declare(stream, hubv1.StateStopped, c.version)
	fx.declare(stream, hubv1.StateRunning, c.version)
	fx.has(stream, 2, hubv1.StateRunning, c)
}

func (fx *fixture) update(f func(store.Tx) error) {
	fx.t.Helper()
	if err := fx.Store.Update(fx.t.Context(), f); err != nil {
		fx.t.Fatal(err)
	}
}

func (fx *fixture) declare(stream string, state hubv1.State, version string) {
	fx.t.Helper()
	fx.update(func(tx store.Tx) error {
		_, err := fx.Ledger.Declare(tx, ledger.Mutation{Node: edge, Resource: stream, Verb: hubv1.VerbSetState, State: state, ConfigVersion: version})
		return err
	})
}

// enroll enrolls the agent with its next key.
func (fx *fixture) enroll(previousKey string) {
	fx.t.Helper()
	fx.boot = hub.Boot{ID: "boot", Seq: fx.boot.Seq + 1}
	token, e := fx.Ledger.NewEnrollment(0)
	fx.update(func(tx store.Tx) error {
		if _, err := fx.Ledger.RenewEnrollment(tx, edge, e); err != nil {
			return err
		}
		_, err := fx.Ledger.Enroll(tx, &agentv1.EnrollRequest{
			NodeID: edge, EnrollmentToken: token, BootID: fx.boot.ID, BootSeq: fx.boot.Seq,
			PublicKey: "key-" + strconv.FormatInt(fx.boot.Seq, 10), PreviousKey: previousKey,
		})
		return err
	})
}

// has sets the node's record of a stream.
func (fx *fixture) has(stream string, generation int64, state hubv1.State, c config) {
	digest := hubv1.Digest(c.content)
	fx.configs[stream] = c
	fx.streams[stream] = agentv1.StreamReport{
		StreamID: stream, State: state, Generation: generation, ConfigVersion: c.version, ConfigDigest: digest,
		Target: hubv1.StreamTarget{State: state, ConfigVersion: c.version, ConfigDigest: digest},
	}
}

func (fx *fixture) fetchConfig(_ context.Context, _, stream string) (*agentv1.ConfigContent, error) {
	c, ok := fx.configs[stream]
	if !ok {
		return nil, errors.New("node is unreachable")
	}
	return &agentv1.ConfigContent{Engine: c.engine, Content: c.content}, nil
}

// Lint finds an error in content that contains "invalid", and has a warning for any other.
func (fx *fixture) Lint(_ context.Context, _ hubv1.Engine, content string) ([]hubv1.Lint, error) {
	return []hubv1.Lint{{Line: 1, Column: 1, Message: content, Warning: !strings.Contains(content, "invalid")}}, fx.lintErr
}

// report sends a full report, and lets the controller react.
func (fx *fixture) report() {
	fx.t.Helper()
	fx.seq++
	r := &agentv1.Report{BootID: fx.boot.ID, BootSeq: fx.boot.Seq, ReportSeq: fx.seq, Full: true}
	for _, s := range fx.streams {
		r.Streams = append(r.Streams, s)
	}
	fx.update(func(tx store.Tx) error {
		_, err := fx.Ledger.Report(tx, edge, r)
		return err
	})
	fx.reconcile()
}

func (fx *fixture) reconcile() {
	fx.t.Helper()
	for _, stream := range []string{orders, hubv1.NodeConfig} {
		if _, err := fx.Reconcile(fx.t.Context(), hubv1.StreamName(edge, stream)); err != nil {
			fx.t.Fatal(err)
		}
	}
}

// expectCommands checks the commands that are due, each as "STREAM STATE VERSION".
func (fx *fixture) expectCommands(want ...string) {
	fx.t.Helper()
	var commands []agentv1.Command
	fx.update(func(tx store.Tx) (err error) {
		commands, _, err = fx.Ledger.Dispatch(tx, edge, fx.boot, 10)
		return err
	})
	var got []string
	for _, c := range commands {
		got = append(got, strings.TrimSpace(c.StreamID+" "+string(c.State)+" "+c.ConfigVersion))
	}
	if strings.Join(got, ", ") != strings.Join(want, ", ") {
		fx.t.Fatalf("commands = %q, want %q", got, want)
	}
}

// expectDifference checks the type of a stream's difference, which is empty if there must be none.
func (fx *fixture) expectDifference(stream string, want meta.DifferenceType) *differences.Difference {
	fx.t.Helper()
	var d *differences.Difference
	fx.update(func(tx store.Tx) (err error) {
		d, err = differences.Lookup(tx, meta.ObjectReference{Kind: streamKind, Parent: edge, Name: stream})
		return err
	})
	if d == nil {
		d = &differences.Difference{}
	}
	if d.Status.Type != want {
		fx.t.Fatalf("difference of %s = %+v, want type %q", stream, d.Status, want)
	}
	return d
}

func (fx *fixture) resolve(d *differences.Difference, resolution meta.Resolution) {
	fx.t.Helper()
	if refusal := d.Status.Outcome(resolution).Refusal; refusal != "" {
		fx.t.Fatalf("%s is refused: %s", resolution, refusal)
	}
	d.Spec.Resolution = resolution
	fx.update(func(tx store.Tx) error { return differences.Type.Update(tx, d) })
	fx.reconcile()
}

// expectFailure checks that accepting a stream's difference fails, says why, and stores no config.
func (fx *fixture) expectFailure(stream string, parts ...string) {
	fx.t.Helper()
	fx.resolve(fx.expectDifference(stream, meta.DifferenceChanged), meta.ResolutionAccept)
	d := fx.expectDifference(stream, meta.DifferenceChanged)
	if d.Spec.Resolution != "" {
		fx.t.Errorf("the resolution is still %s", d.Spec.Resolution)
	}
	fx.expectText(d.Status.Failure, parts...)
	fx.update(func(tx store.Tx) error {
		_, total, err := hub.Configs.List(tx, store.Query{})
		if total != 2 {
			fx.t.Errorf("the database has %d config versions, want 2", total)
		}
		return err
	})
	fx.expectCommands()
}

func (fx *fixture) expectText(text string, parts ...string) {
	fx.t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			fx.t.Errorf("%q does not contain %q", text, part)
		}
	}
}
