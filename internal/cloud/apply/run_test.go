package apply

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/wait"
)

// things returns a spec that creates the given test resources.
func (d *fixture) things(things map[string]tofutest.Thing) Spec {
	config := tofutest.Config(d.resourceDir, things, tofu.Encryption(""))
	sum := sha256.Sum256(config)
	return Spec{
		UID: d.tenant.UID, Tenant: d.tenant.Name, Trigger: "test", Digest: hex.EncodeToString(sum[:]),
		Stages: []tofu.Stage{{Name: "all", Config: config}},
	}
}

// apply runs spec to completion and returns the result.
func (d *fixture) apply(spec Spec) RunResult {
	d.Helper()
	wait.NoError(d.T, "the apply starts", func() error {
		err := d.Begin(d.Context(), spec)
		if err != nil && !errors.Is(err, ErrRunning) {
			d.Fatal(err)
		}
		return err
	})
	wait.Until(d.T, "the apply is settled", func() (*Record, bool) { return d.record(), d.record().Run == nil && !d.IsActive(spec.UID) })
	return *d.record().Last
}

func TestDriftDetectionAndRepair(t *testing.T) {
	d := newFixture(t)
	spec := d.things(map[string]tofutest.Thing{"a": {Text: "1"}, "b": {}})
	if last := d.apply(spec); last.Result != string(tofu.Succeeded) {
		t.Fatalf("%+v", last)
	}
	detect := func() []string {
		before := d.record().Drift
		wait.Until(t, "the drift check starts", func() (*Record, bool) { return d.record(), d.CheckDrift(spec) })
		wait.Until(t, "the drift check finishes", func() (*Record, bool) {
			c := d.record().Drift
			return d.record(), c != nil && (before == nil || c.At.After(before.At))
		})
		return d.record().Drift.Changes
	}
	if drifted := detect(); len(drifted) > 0 {
		t.Errorf("unexpected drift: %v", drifted)
	}
	if err := errors.Join(os.WriteFile(filepath.Join(d.resourceDir, "a"), []byte("2"), 0o600), os.Remove(filepath.Join(d.resourceDir, "b"))); err != nil {
		t.Fatal(err)
	}
	want := []string{tofutest.AddressOf("a") + " (update)", tofutest.AddressOf("b") + " (create)"}
	if drifted := detect(); !slices.Equal(drifted, want) {
		t.Errorf("found %v", drifted)
	}
	d.apply(spec)
	if text, err := os.ReadFile(filepath.Join(d.resourceDir, "a")); err != nil || string(text) != "1" || d.record().Drift != nil {
		t.Errorf("%q, %v, %+v", text, err, d.record().Drift)
	}
	if left, _ := os.ReadDir(filepath.Join(d.Dir, plansDir)); len(left) > 0 {
		t.Errorf("plan directories remain: %v", left)
	}
}

func TestDriftCheckUnblocksPlan(t *testing.T) {
	d := newFixture(t)
	d.apply(d.things(map[string]tofutest.Thing{"a": {}, "b": {}}))
	less := d.things(map[string]tofutest.Thing{"a": {}})
	blocked := d.apply(less)
	if blocked.Result != string(tofu.Blocked) || d.record().Failures == 0 {
		t.Fatalf("%+v", blocked)
	}
	// Delete the resource out of band.
	if err := os.Remove(filepath.Join(d.resourceDir, "b")); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the drift check starts", func() (*Record, bool) { return d.record(), d.CheckDrift(less) })
	wait.Until(t, "the tenant is unblocked", func() (*Record, bool) { return d.record(), d.record().Failures == 0 })
	if last := d.record().Last; len(last.Blocked) > 0 || last.Plan == blocked.Plan {
		t.Errorf("still blocked: %+v", last)
	}
}

func TestQueuedApplyKeepsItsID(t *testing.T) {
	d := newFixture(t)
	d.MaxParallel = 1
	if err := d.acquire("other", "other", false); err != nil {
		t.Fatal(err)
	}
	spec := d.things(map[string]tofutest.Thing{"a": {}})
	for range 2 {
		if err := d.Begin(t.Context(), spec); !errors.Is(err, ErrSaturated) {
			t.Fatal(err)
		}
	}
	list := d.applies()
	if len(list) != 1 || list[0].Result != cloudv1.ApplyQueued {
		t.Fatalf("got %+v, want one queued apply", list)
	}
	d.Service.release("other")
	if again, err := d.Apply(t.Context(), "prod", list[0].ID); err != nil || again.Result != cloudv1.ApplyQueued {
		t.Errorf("after leaving the queue: %+v, %v", again, err)
	}
	d.apply(spec)
	if done, err := d.Apply(t.Context(), "prod", list[0].ID); err != nil || done.Result != string(tofu.Succeeded) {
		t.Errorf("%+v, %v", done, err)
	}
	// Canceling a queued apply deletes it and holds its configuration.
	if err := d.acquire("other", "other", false); err != nil {
		t.Fatal(err)
	}
	next := d.things(map[string]tofutest.Thing{"a": {}, "b": {}})
	if err := d.Begin(t.Context(), next); !errors.Is(err, ErrSaturated) {
		t.Fatal(err)
	}
	list = d.applies()
	if _, err := d.Cancel(t.Context(), "prod", list[0].ID, "alice"); err != nil {
		t.Fatal(err)
	}
	if rec := d.record(); !rec.Holds(next.Digest) || rec.Holds(spec.Digest) || rec.Hold.By != "alice" {
		t.Errorf("hold %+v", rec.Hold)
	}
	if total := len(d.applies()); total != 1 {
		t.Errorf("%d applies", total)
	}
	d.Service.release("other")
}

func TestHistoryRetention(t *testing.T) {
	d := newFixture(t)
	err := d.updateAudited(t.Context(), "prod", "t", "fill", nil, func(tx store.Tx, rec *Record) error {
		for i := range keepHistory + 5 {
			run := Run{ID: strings.Repeat("x", i+1)}
			if err := appendHistory(tx, rec, run, tofu.Outcome{Result: tofu.Succeeded, Finished: time.Unix(int64(i), 0)}); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	d.fakeRun("active")
	got := d.applies()
	if len(got) != keepHistory+1 || got[0].ID != "active" {
		t.Fatalf("got %d applies, want the active one followed by %d finished ones", len(got), keepHistory)
	}
	for i, a := range got[1:] {
		if want := keepHistory + 5 - i; len(a.ID) != want {
			t.Fatalf("position %d holds apply %d, want %d", i, len(a.ID), want)
		}
	}
}
