package summary

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

func TestNotesOf(t *testing.T) {
	health := func(h meta.Health, reason, message string) *state {
		return &state{Health: h, Reason: reason, Message: message}
	}
	spec := func(generation int, value any) *state {
		object := map[string]any{"generation": generation, "spec": map[string]any{"a": value}}
		s, err := newState(&Source{Declared: []string{"spec"}, Generation: "generation"}, &meta.Summary{}, object)
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	on := func(host string, failedOverAt int64) *state {
		return &state{Host: host, FailedOverAt: time.Unix(failedOverAt, 0)}
	}
	ready := health(meta.HealthHealthy, "in_sync", "")
	failing := health(meta.HealthFailing, "Down", "h1 is silent for 50s")
	for name, c := range map[string]struct {
		before, after *state
		want          string
	}{
		"heartbeat":     {ready, ready, "[]"},
		"progress":      {health(meta.HealthProgressing, "Copying", "1%"), health(meta.HealthProgressing, "Copying", "2%"), "[]"},
		"reconciling":   {ready, health(meta.HealthProgressing, meta.ReasonReconciling, ""), "[]"},
		"routine step":  {ready, health(meta.HealthProgressing, "applying", ""), "[]"},
		"same cause":    {failing, health(meta.HealthFailing, "Down", "h1 is silent for 1m2s"), "[]"},
		"another cause": {failing, health(meta.HealthFailing, "Down", "h2 is silent for 50s"), "[{Warning Down h2 is silent for 50s}]"},
		"recovery":      {failing, ready, "[{Normal InSync health is now healthy}]"},
		"created":       {nil, ready, "[{Normal Created the object was created}]"},
		"deleted":       {failing, nil, "[{Normal Deleted the object was deleted}]"},
		"moved":         {on("h1", 1), on("h2", 1), "[{Normal Moved moved from host h1 to h2}]"},
		"failed over":   {on("h1", 1), on("h2", 2), "[{Warning FailedOver failed over from host h1 to h2}]"},
		"short value":   {spec(1, 1), spec(2, 2), "[{Normal Changed spec.a set to 2}]"},
		"long value":    {spec(1, strings.Repeat("a", 99)), spec(2, strings.Repeat("b", 99)), "[{Normal Changed spec.a changed}]"},
		"cleared":       {spec(1, true), spec(2, nil), "[{Normal Changed spec.a cleared}]"},
		"secret":        {spec(1, meta.Redacted), spec(2, meta.Redacted), "[{Normal Changed the desired state changed}]"},
	} {
		if got := fmt.Sprint(notesOf(c.before, c.after)); got != c.want {
			t.Errorf("%s: got %s, want %s", name, got, c.want)
		}
	}
}

func TestHistory(t *testing.T) {
	h := newHistory(newIndex([]Source{{StoredKind: "thing", Summarize: func(_ store.Reader, o *store.Object) (*meta.Summary, any, error) {
		return &meta.Summary{Health: meta.HealthHealthy, Reason: o.Labels["reason"], Since: o.UpdatedAt}, nil, nil
	}}}))
	s := testkit.Store(t, store.Kind{Name: "thing"})
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	o := &store.Object{Kind: "thing", Name: "a"}
	set := func(reasons ...string) {
		for _, reason := range reasons {
			o.Labels = map[string]string{"reason": reason}
			must(s.Update(t.Context(), func(tx store.Tx) error { return tx.Update(o) }))
		}
	}
	expect := func(rollbacks int64, want ...string) {
		t.Helper()
		must(s.View(t.Context(), func(r store.Reader) error { return h.update(rolledBack{r, rollbacks}) }))
		var got []string
		for _, e := range h.events.Values() {
			got = append(got, fmt.Sprint(e.Reason, e.Count))
		}
		if !slices.Equal(got, want) {
			t.Errorf("got %v, want %v", got, want)
		}
	}
	must(s.Update(t.Context(), func(tx store.Tx) error { return tx.Create(o) }))
	set("Up", "Down", "Up")
	expect(0, "Created1", "Down1", "Up2")

	set("Missed")
	must(s.Compact(t.Context(), 0, 0))
	set("Down")
	expect(0, "Created1", "Up2", "Down2")

	// After a rollback, only the log counts.
	expect(1, "Down1")
}
