package ledger

import (
	"errors"
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

func TestDeclareChecksPrecondition(t *testing.T) {
	fx := newFixture(t)
	fx.online("n")
	write := func(ifMatch, ifNoneMatch string) error {
		m, err := hub.ParseMatch(ifMatch, ifNoneMatch)
		if err != nil {
			t.Fatal(err)
		}
		_, err = fx.tryDeclare(Mutation{Node: "n", Resource: "orders", State: hubv1.StateRunning, ConfigVersion: fx.config, Match: m})
		return err
	}
	for _, c := range []struct {
		match, noneMatch string
		expected         int64
		accepted         bool
	}{
		{`"generation-1"`, "", 1, false},
		{"*", "", -1, false},
		{"", "*", 0, true},
		{"", "*", 0, false},
		{`"generation-0"`, "", 0, false},
		{`"generation-1"`, "", 1, true},
		{`"generation-1"`, "", 1, false},
		{"*", "", -1, true},
		{"", "", 0, true},
	} {
		err := write(c.match, c.noneMatch)
		var conflict *hub.GenerationConflictError
		if c.accepted && err != nil || !c.accepted && (!errors.As(err, &conflict) || conflict.Expected != c.expected) {
			t.Errorf("%s|%s: %v", c.match, c.noneMatch, err)
		}
	}
	if g := fx.stream("n", "orders").Spec.Generation(); g != 4 {
		t.Errorf("generation = %d, want 4", g)
	}
}

func TestDeclareValidatesTarget(t *testing.T) {
	fx := newFixture(t)
	fx.online("n")
	forNode := fx.publish(hubv1.EngineNode, "limits: {}")
	for _, c := range []struct {
		name, resource, config, field string
		state                         hubv1.State
	}{
		{"no config version", "orders", "", "config_version", hubv1.StateRunning},
		{"unknown config version", "orders", "cfg-99", "config_version", hubv1.StateRunning},
		{"node config on a stream", "orders", forNode, "config_version", hubv1.StateRunning},
		{"stream config on a node", hubv1.NodeConfig, fx.config, "config_version", hubv1.StateRunning},
		{"observed-only state", "orders", fx.config, "state", hubv1.StateStarting},
		{"invalid stream name", "__orders", fx.config, "stream_id", hubv1.StateRunning},
	} {
		_, err := fx.tryDeclare(Mutation{Node: "n", Resource: c.resource, State: c.state, ConfigVersion: c.config})
		var invalid *hub.ValidationError
		if !errors.As(err, &invalid) || invalid.Field != c.field {
			t.Errorf("%s: %v", c.name, err)
		}
	}
	var missing *hub.NotFoundError
	if _, err := fx.tryDeclare(Mutation{Node: "m", Resource: "orders", State: hubv1.StateStopped}); !errors.As(err, &missing) || missing.Kind != "node" {
		t.Errorf("no such node: %v", err)
	}
	if _, err := fx.tryDeclare(Mutation{Node: "n", Resource: "orders", State: hubv1.StateStopped}); err != nil {
		t.Errorf("stopped needs no config version: %v", err)
	}
	if _, err := fx.tryDeclare(Mutation{Node: "n", Resource: hubv1.NodeConfig, Verb: hubv1.VerbConfigApply, ConfigVersion: forNode}); err != nil {
		t.Errorf("apply node config: %v", err)
	}
}

func TestDeclareKeepsUnsetFields(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	other := fx.publish(hubv1.EngineProcess, "command: other")
	fx.declare("n", "orders", hubv1.StateStopped)
	apply, err := fx.tryDeclare(Mutation{Node: "n", Resource: "orders", Verb: hubv1.VerbConfigApply, ConfigVersion: other})
	if err != nil || apply.Desired.State != hubv1.StateStopped || apply.Desired.ConfigVersion != other {
		t.Fatalf("apply: %+v %v", apply, err)
	}
	start, err := fx.tryDeclare(Mutation{Node: "n", Resource: "orders", State: hubv1.StateRunning})
	if err != nil || start.Desired.ConfigVersion != other {
		t.Fatalf("start: %+v %v", start, err)
	}
	first, err := fx.tryDeclare(Mutation{Node: "n", Resource: "new", Verb: hubv1.VerbConfigApply, ConfigVersion: other})
	if err != nil || first.Desired.State != hubv1.StateRunning {
		t.Fatalf("apply to a new stream: %+v %v", first, err)
	}
	a.work()
	fx.expect("n", "orders", "in_sync")
}

func TestRollback(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	rollback := Mutation{Node: "n", Resource: "orders", Verb: hubv1.VerbConfigRollback}
	var missing *hub.NotFoundError
	if _, err := fx.tryDeclare(rollback); !errors.As(err, &missing) {
		t.Fatalf("missing stream: %v", err)
	}
	first := fx.config
	fx.declare("n", "orders", hubv1.StateRunning)
	if _, err := fx.tryDeclare(rollback); !errors.Is(err, hub.ErrNoRollback) {
		t.Fatalf("no rollback target: %v", err)
	}
	a.work()
	second := fx.publish(hubv1.EngineProcess, "command: second")
	fx.config = second
	fx.declare("n", "orders", hubv1.StateRunning)
	a.work()
	fx.config = fx.publish(hubv1.EngineProcess, "command: broken")
	a.broken = &hubv1.Failure{Class: hubv1.ClassConfigRejected, Code: "invalid_config"}
	fx.declare("n", "orders", hubv1.StateRunning)
	a.work()
	a.broken = nil
	back, err := fx.tryDeclare(rollback)
	if err != nil || back.Desired.ConfigVersion != second || back.Verb != hubv1.VerbConfigRollback {
		t.Fatalf("rollback from a rejected version: %+v %v", back, err)
	}
	a.work()
	fx.expect("n", "orders", "in_sync")
	back, err = fx.tryDeclare(rollback)
	if err != nil || back.Desired.ConfigVersion != first {
		t.Fatalf("rollback from a running version: %+v %v", back, err)
	}
}

func TestAbsentKeepsGeneration(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	fx.declare("n", "orders", hubv1.StateRunning)
	a.work()
	fx.declare("n", "orders", hubv1.StateAbsent)
	a.work()
	fx.expect("n", "orders", "in_sync")
	if i := fx.declare("n", "orders", hubv1.StateRunning); i.Generation != 3 {
		t.Fatalf("generation %d", i.Generation)
	}
	a.work()
	fx.expect("n", "orders", "in_sync")
}

func TestPublishConfigDeduplicates(t *testing.T) {
	fx := newFixture(t)
	publish := func(engine hubv1.Engine, content string) (version string, created bool) {
		fx.update(func(tx store.Tx) error {
			c, fresh, err := fx.ledger.PublishConfig(tx, engine, content, "", "ann")
			if err == nil {
				version, created = c.Name, fresh
			}
			return err
		})
		return version, created
	}
	if v, created := publish(hubv1.EngineProcess, "command: sleep"); v != "cfg-1" || created {
		t.Errorf("duplicate content: %s, created %v", v, created)
	}
	if v, created := publish(hubv1.EngineBenthos, "command: sleep"); v != "cfg-2" || !created {
		t.Errorf("for another engine: %s, created %v", v, created)
	}
	fx.view(func(r store.Reader) error {
		c, content, err := fx.ledger.ConfigContent(r, "cfg-1")
		if err != nil || content != "command: sleep" || c.Spec.Engine != hubv1.EngineProcess || c.Spec.Size != len(content) {
			t.Errorf("content %q of %+v: %v", content, c, err)
		}
		var missing *hub.NotFoundError
		if _, _, err := fx.ledger.ConfigContent(r, "cfg-9"); !errors.As(err, &missing) {
			t.Errorf("missing version: %v", err)
		}
		return nil
	})
	var invalid *hub.ValidationError
	for _, engine := range []hubv1.Engine{"", "java"} {
		if err := fx.try(func(tx store.Tx) error {
			_, _, err := fx.ledger.PublishConfig(tx, engine, "x", "", "ann")
			return err
		}); !errors.As(err, &invalid) {
			t.Errorf("engine %q: %v", engine, err)
		}
	}
}

func TestCorruptContentIsRejected(t *testing.T) {
	fx := newFixture(t)
	fx.update(func(tx store.Tx) error {
		c, err := hub.Configs.Get(tx, fx.config)
		if err != nil {
			return err
		}
		return tx.PutBlob(hub.ConfigBlob(c.Spec.Digest), []byte("something else"))
	})
	fx.view(func(r store.Reader) error {
		if _, content, err := fx.ledger.ConfigContent(r, fx.config); err == nil {
			t.Errorf("ConfigContent returned corrupt content %q", content)
		}
		return nil
	})
}

func TestMissingContentIsInternalError(t *testing.T) {
	fx := newFixture(t)
	fx.update(func(tx store.Tx) error {
		c, err := hub.Configs.Get(tx, fx.config)
		if err != nil {
			return err
		}
		return tx.DeleteBlob(hub.ConfigBlob(c.Spec.Digest))
	})
	fx.view(func(r store.Reader) error {
		_, _, err := fx.ledger.ConfigContent(r, fx.config)
		var missing *hub.NotFoundError
		if err == nil || errors.As(err, &missing) || errors.Is(err, store.ErrNotFound) {
			t.Errorf("%v", err)
		}
		return nil
	})
}
