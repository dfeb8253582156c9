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

	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/wait"
)

// things is the spec of an apply that makes them.
func (d *desk) things(things map[string]tofutest.Thing) Spec {
	config := tofutest.Config(d.world, things, tofu.Encryption(""))
	sum := sha256.Sum256(config)
	return Spec{
		UID: d.tenant.UID, Tenant: d.tenant.Name, Trigger: "test", Digest: hex.EncodeToString(sum[:]),
		Stages: []tofu.Stage{{Name: "all", Config: config}},
	}
}

// apply runs to the end and answers how it ended; the next one may begin then.
func (d *desk) apply(spec Spec) Ended {
	d.Helper()
	wait.NoError(d.T, "the run before gives its place back", func() error {
		err := d.Begin(d.Context(), spec)
		if err != nil && !errors.Is(err, ErrRunning) {
			d.Fatal(err)
		}
		return err
	})
	wait.Until(d.T, "the apply ends and gives its place back", func() (*Record, bool) { return d.record(), d.record().Run == nil && !d.Watched(spec.UID) })
	return *d.record().Last
}

func TestDriftIsFoundAndForgottenWhenItIsRepaired(t *testing.T) {
	d := newDesk(t)
	spec := d.things(map[string]tofutest.Thing{"a": {Text: "1"}, "b": {}})
	if last := d.apply(spec); last.Result != string(tofu.Succeeded) {
		t.Fatalf("%+v", last)
	}
	look := func() []string {
		before := d.record().Check
		wait.Until(t, "there is a place for a check", func() (*Record, bool) { return d.record(), d.Check(spec) })
		wait.Until(t, "the check ends", func() (*Record, bool) {
			c := d.record().Check
			return d.record(), c != nil && (before == nil || c.At.After(before.At))
		})
		return d.record().Check.Differs
	}
	if differs := look(); len(differs) > 0 {
		t.Errorf("nobody did anything, yet %v", differs)
	}
	if err := errors.Join(os.WriteFile(filepath.Join(d.world, "a"), []byte("2"), 0o600), os.Remove(filepath.Join(d.world, "b"))); err != nil {
		t.Fatal(err)
	}
	want := []string{tofutest.AddressOf("a") + " (update)", tofutest.AddressOf("b") + " (create)"}
	if differs := look(); !slices.Equal(differs, want) {
		t.Errorf("found %v", differs)
	}
	d.apply(spec)
	if text, err := os.ReadFile(filepath.Join(d.world, "a")); err != nil || string(text) != "1" || d.record().Check != nil {
		t.Errorf("%q, %v, %+v", text, err, d.record().Check)
	}
	if left, _ := os.ReadDir(filepath.Join(d.Folder, plansFolder)); len(left) > 0 {
		t.Errorf("plans have left %v", left)
	}
}

func TestBlockedPlanIsFreeWhenItTakesNothingAwayAnyMore(t *testing.T) {
	d := newDesk(t)
	d.apply(d.things(map[string]tofutest.Thing{"a": {}, "b": {}}))
	less := d.things(map[string]tofutest.Thing{"a": {}})
	blocked := d.apply(less)
	if blocked.Result != string(tofu.Blocked) || d.record().Failures == 0 {
		t.Fatalf("%+v", blocked)
	}
	// Somebody else takes it away.
	if err := os.Remove(filepath.Join(d.world, "b")); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "there is a place for a check", func() (*Record, bool) { return d.record(), d.Check(less) })
	wait.Until(t, "it is free", func() (*Record, bool) { return d.record(), d.record().Failures == 0 })
	if last := d.record().Last; len(last.Blocked) > 0 || last.Plan == blocked.Plan {
		t.Errorf("still %+v", last)
	}
}

func TestQueuedApplyKeepsItsID(t *testing.T) {
	d := newDesk(t)
	d.MaxParallel = 1
	if err := d.enter("other", "other", false); err != nil {
		t.Fatal(err)
	}
	spec := d.things(map[string]tofutest.Thing{"a": {}})
	for range 2 {
		if err := d.Begin(t.Context(), spec); !errors.Is(err, ErrSaturated) {
			t.Fatal(err)
		}
	}
	list, total, err := d.Applies(t.Context(), "prod", 0, 10)
	if err != nil || total != 1 || len(list) != 1 || list[0].Result != Queued {
		t.Fatalf("%+v, %d, %v", list, total, err)
	}
	d.Service.leave("other")
	if again, err := d.Apply(t.Context(), "prod", list[0].ID); err != nil || again.Result != Queued {
		t.Errorf("about to begin: %+v, %v", again, err)
	}
	d.apply(spec)
	if done, err := d.Apply(t.Context(), "prod", list[0].ID); err != nil || done.Result != string(tofu.Succeeded) {
		t.Errorf("%+v, %v", done, err)
	}
	// Cancelled before it has begun, it does not begin.
	if err := d.enter("other", "other", false); err != nil {
		t.Fatal(err)
	}
	next := d.things(map[string]tofutest.Thing{"a": {}, "b": {}})
	if err := d.Begin(t.Context(), next); !errors.Is(err, ErrSaturated) {
		t.Fatal(err)
	}
	list, _, err = d.Applies(t.Context(), "prod", 0, 1)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := d.Cancel(t.Context(), "prod", list[0].ID, "alice"); err != nil {
		t.Fatal(err)
	}
	if rec := d.record(); !rec.Holds(next.Digest) || rec.Holds(spec.Digest) || rec.Hold.By != "alice" {
		t.Errorf("hold %+v", rec.Hold)
	}
	if _, total, _ := d.Applies(t.Context(), "prod", 0, 1); total != 1 {
		t.Errorf("%d applies", total)
	}
	d.Service.leave("other")
}

func TestHistoryIsReadByPages(t *testing.T) {
	d := newDesk(t)
	err := d.ask(t.Context(), "prod", "t", "fill", nil, func(tx store.Tx, rec *Record) error {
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
	d.lend("living")
	for _, c := range []struct {
		offset, limit, first, n int
	}{{0, 1, 0, 1}, {0, 3, 0, 3}, {1, 2, keepHistory + 5, 2}, {198, 50, 8, 3}, {500, 10, 0, 0}} {
		got, total, err := d.Applies(t.Context(), "prod", c.offset, c.limit)
		if err != nil || total != keepHistory+1 || len(got) != c.n {
			t.Errorf("from %d at most %d: %d of %d, %v", c.offset, c.limit, len(got), total, err)
			continue
		}
		if c.n > 0 && c.first > 0 && len(got[0].ID) != c.first {
			t.Errorf("from %d: the first is the %dth", c.offset, len(got[0].ID))
		}
	}
	if _, _, err := d.Applies(t.Context(), "none", 0, 1); !errors.Is(err, store.ErrNotFound) {
		t.Errorf("no such tenant: %v", err)
	}
}
