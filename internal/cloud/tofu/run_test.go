package tofu

import (
	"errors"
	"testing"

	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
)

func TestApproval(t *testing.T) {
	w := newFakeFixture(t)
	w.do(w.request(Stage{Config: w.things(map[string]tofutest.Thing{"a-0": {}, "a-1": {}})}))
	less := Stage{Config: w.things(map[string]tofutest.Thing{"a-0": {}})}
	blocked := w.do(w.request(less))
	if blocked.Result != Blocked || blocked.Plan == "" {
		t.Fatalf("outcome %+v", blocked)
	}
	other := w.request(Stage{Config: w.things(map[string]tofutest.Thing{"a-0": {Kind: "other"}})})
	other.Guard.Approved = blocked.Plan
	if o := w.do(other); o.Result != Blocked || o.Plan == blocked.Plan {
		t.Errorf("run with an approval for a different plan: %+v", o)
	}
	approved := w.request(less)
	approved.Guard.Approved = blocked.Plan
	if o := w.do(approved); o.Result != Succeeded || w.exists("a-1") || !w.exists("a-0") {
		t.Errorf("the approved plan: %+v", o)
	}
}

func TestRunsAreExclusive(t *testing.T) {
	w := newFakeFixture(t)
	req := w.request(Stage{Config: w.things(map[string]tofutest.Thing{"a-0": {Delay: 120000}})})
	w.start(req)
	if err := w.dir.Start(w.Context(), w.self(), w.request()); !errors.Is(err, ErrBusy) {
		t.Errorf("a second run: %v", err)
	}
	if err := w.dir.RemoveAll(); !errors.Is(err, ErrBusy) {
		t.Errorf("RemoveAll during a run: %v", err)
	}
}
