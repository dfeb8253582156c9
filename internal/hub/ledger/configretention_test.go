package ledger

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// sweepAfter advances the clock and sweeps. It requires exactly the given versions, and their contents, to remain.
func (fx *fixture) sweepAfter(d time.Duration, want ...string) {
	fx.test.Helper()
	fx.now = fx.now.Add(d)
	fx.update(func(tx store.Tx) error {
		_, err := fx.ledger.SweepConfigs(tx, 100)
		return err
	})
	var got []string
	digests := map[string]bool{}
	var contents []store.BlobInfo
	fx.view(func(r store.Reader) error {
		configs, _, err := hub.Configs.List(r, store.Query{})
		for _, c := range configs {
			_, _, errContent := fx.ledger.ConfigContent(r, c.Name)
			err = errors.Join(err, errContent)
			got = append(got, c.Name)
			digests[c.Spec.Digest] = true
		}
		var errBlobs error
		contents, errBlobs = r.Blobs(hub.ConfigBlob(""))
		return errors.Join(err, errBlobs)
	})
	if !slices.Equal(got, slices.Sorted(slices.Values(want))) || len(contents) != len(digests) {
		fx.test.Fatalf("versions = %v with %d contents, want %v with %d", got, len(contents), want, len(digests))
	}
}

func TestUnusedConfigsExpire(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	deploy := func(version string) {
		t.Helper()
		if _, err := fx.tryDeclare(Mutation{Node: "node-a", Resource: "orders", ConfigVersion: version}); err != nil {
			t.Fatal(err)
		}
		a.work()
	}
	healthy := fx.config
	deploy(healthy)
	a.unproved = true
	var recent []string
	for i := range 20 {
		recent = append(recent, fx.publish(hubv1.EngineProcess, fmt.Sprint("command: v", i)))
		deploy(recent[i])
	}
	planned := fx.publish(hubv1.EngineProcess, "command: planned")
	fx.update(func(tx store.Tx) error {
		return hub.Rollouts.Create(tx, &hub.Rollout{Name: "r", Spec: hubv1.RolloutSpec{ConfigVersion: planned}})
	})
	sameContent := fx.publish(hubv1.EngineBenthos, "command: planned")
	all := append([]string{healthy, planned, sameContent}, recent...)
	fx.sweepAfter(365*24*time.Hour, all...)
	fx.sweepAfter(ConfigRetention-time.Second, all...)

	fx.publish(hubv1.EngineProcess, "command: v1")
	inUse := append([]string{healthy, planned}, recent[3:]...)
	fx.sweepAfter(time.Second, append(inUse, recent[1])...)
	fx.sweepAfter(ConfigRetention, inUse...)

	if again := fx.publish(hubv1.EngineProcess, "command: v0"); slices.Contains(all, again) {
		t.Errorf("the name %s was issued again", again)
	}
	i, err := fx.tryDeclare(Mutation{Node: "node-a", Resource: "orders", Verb: hubv1.VerbConfigRollback, ConfigVersion: healthy})
	if err != nil || i.Desired.ConfigVersion != healthy {
		t.Errorf("rollback: %+v, %v", i, err)
	}
}

func TestUseAndRestoreRestartTheRetention(t *testing.T) {
	fx := newFixture(t)
	fx.sweepAfter(0, fx.config)
	fx.update(func(tx store.Tx) error { return MarkRestored(tx, fx.now) })
	fx.sweepAfter(ConfigRetention, fx.config)

	fx.online("node-a")
	fx.declare("node-a", "orders", hubv1.StateRunning)
	fx.sweepAfter(ConfigRetention, fx.config)
	fx.update(func(tx store.Tx) error {
		_, err := fx.ledger.DeleteNode(tx, Deletion{Node: "node-a", Force: true})
		return err
	})
	fx.sweepAfter(ConfigRetention, fx.config)
	fx.sweepAfter(ConfigRetention)
}

func TestConfigAheadOfTheCounterIsKept(t *testing.T) {
	fx := newFixture(t)
	fx.update(func(tx store.Tx) error {
		return fx.ledger.RecoverConfig(tx, "cfg-2", &hubv1.ConfigContent{Engine: hubv1.EngineProcess, Content: "command: lost"}, "ann")
	})
	fx.sweepAfter(0, "cfg-1", "cfg-2")
	fx.sweepAfter(ConfigRetention, "cfg-2")
	if next := fx.publish(hubv1.EngineProcess, "command: new"); next != "cfg-3" {
		t.Errorf("the next version is %s", next)
	}
}

func TestOfflineNodeKeepsItsVersions(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	a.unproved = true
	fx.declare("node-a", "orders", hubv1.StateRunning)
	a.work()
	// The node hears of none of these, which push its version out of the recent ones.
	var later []string
	for i := range 20 {
		later = append(later, fx.publish(hubv1.EngineProcess, fmt.Sprint("command: v", i)))
		if _, err := fx.tryDeclare(Mutation{Node: "node-a", Resource: "orders", ConfigVersion: later[i]}); err != nil {
			t.Fatal(err)
		}
	}
	fx.sweepAfter(0, append([]string{fx.config}, later...)...)
	fx.sweepAfter(10*ConfigRetention, append([]string{fx.config}, later[3:]...)...)
}
