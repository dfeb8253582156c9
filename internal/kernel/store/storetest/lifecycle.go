package storetest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/wait"
)

func testKinds(t *testing.T, b Backend) {
	// Version 2 renames size to sizeGiB.
	v2 := store.Kind{
		Name: "tenant", Version: 2,
		Upgrades: []func(spec, status json.RawMessage) (json.RawMessage, json.RawMessage, error){
			1: func(spec, status json.RawMessage) (json.RawMessage, json.RawMessage, error) {
				return json.RawMessage(strings.Replace(string(spec), `"size"`, `"sizeGiB"`, 1)), status, nil
			},
		},
		Indexes: map[string]func(*store.Object) []string{
			"spec": func(o *store.Object) []string { return []string{string(o.Spec)} },
		},
	}
	const upgraded = `{"sizeGiB":1}`
	cases{
		"OldObjectsAreUpgradedWhenRead": func(t *testing.T, f *fixture) {
			before := f.create(tenant("a")).Clone()
			f.kinds = []store.Kind{v2}
			f.reopen()
			got := f.get("tenant", "a")
			if string(got.Spec) != upgraded || got.Revision != before.Revision || got.Generation != 1 {
				t.Errorf("got spec %s, revision %d, generation %d", got.Spec, got.Revision, got.Generation)
			}
			expect(t, f.names(store.Query{Kind: "tenant", Index: "spec", Value: upgraded}), "a")
			changed := f.change("tenant", "a", func(o *store.Object) { o.Labels = map[string]string{"a": "b"} })
			if changed.Generation != 1 {
				t.Errorf("the upgrade changed the generation to %d", changed.Generation)
			}
			f.create(&store.Object{Kind: "tenant", Name: "b", Spec: json.RawMessage(`{"size":9}`)})
			if got := f.get("tenant", "b"); string(got.Spec) != `{"size":9}` {
				t.Errorf("a new object was upgraded: %s", got.Spec)
			}
		},
		"LogEntriesAreUpgraded": func(t *testing.T, f *fixture) {
			since := f.revision()
			f.create(machine("m"))
			f.create(tenant("a"))
			f.kinds = []store.Kind{v2}
			f.reopen()
			batch := f.next(f.watch(since, store.Query{Kind: "tenant"}))
			expect(t, summarize(batch), "ADDED a")
			if got := string(batch.Events[0].Object.Spec); got != upgraded {
				t.Errorf("spec %s, want %s", got, upgraded)
			}
		},
		"Reindex": func(t *testing.T, f *fixture) {
			for i := range 450 {
				f.create(&store.Object{Kind: "tenant", Name: fmt.Sprint(i), Spec: json.RawMessage(fmt.Sprint(i % 100)), Labels: map[string]string{"x": "y"}})
			}
			f.kinds = testedKinds()
			f.kinds[0].Indexes = v2.Indexes
			f.reopen()
			if got := f.names(store.Query{Kind: "tenant", Index: "spec", Value: "7"}); len(got) != 5 {
				t.Errorf("found %v, want 5", got)
			}
			if got := f.names(store.Query{Kind: "tenant", Selector: selector(t, "x=y")}); len(got) != 450 {
				t.Errorf("found %d by label, want 450", len(got))
			}
		},
		"NewerVersionIsRejected": func(t *testing.T, f *fixture) {
			f.kinds = []store.Kind{v2}
			f.reopen()
			f.create(&store.Object{Kind: "tenant", Name: "a", Spec: json.RawMessage(upgraded)})
			if err := f.Close(); err != nil {
				t.Fatal(err)
			}
			s, err := b.Open(ctx, f.dir, testedKinds())
			if err == nil {
				_ = s.Close()
				t.Error("version 1 opened a store with version 2 objects")
			}
			f.open()
		},
	}.run(t, b)
}

func testLifecycle(t *testing.T, b Backend) {
	cases{
		"SecondOpen": func(t *testing.T, f *fixture) {
			s, err := b.Open(ctx, f.dir, f.kinds)
			if err == nil {
				_ = s.Close()
			}
			if (err == nil) != b.Shared {
				t.Errorf("opening the store again: %v", err)
			}
			f.create(tenant("a"))
			f.reopen()
			f.get("tenant", "a")
		},
		"ErrClosed": func(t *testing.T, f *fixture) {
			w := f.watch(0, store.Query{Kind: "tenant"})
			f.next(w)
			waiting := make(chan error)
			go func() {
				_, err := w.Next(ctx)
				waiting <- err
			}()
			if err := errors.Join(f.Close(), f.Close()); err != nil {
				t.Fatalf("close: %v", err)
			}
			if err := wait.Receive(t, "Next returns", waiting); !errors.Is(err, store.ErrClosed) {
				t.Errorf("a waiting watcher: %v, want ErrClosed", err)
			}
			_, watched := f.Watch(ctx, 0, store.Query{Kind: "tenant"})
			if watched == nil {
				_, watched = w.Next(ctx)
			}
			for what, err := range map[string]error{
				"update":  f.Update(ctx, func(store.Tx) error { return nil }),
				"view":    f.View(ctx, func(store.Reader) error { return nil }),
				"compact": f.Compact(ctx, 0, 0),
				"watch":   watched,
			} {
				if !errors.Is(err, store.ErrClosed) {
					t.Errorf("%s: %v, want ErrClosed", what, err)
				}
			}
		},
		"CloseWaitsForTransactions": func(t *testing.T, f *fixture) {
			running, proceed := make(chan struct{}), make(chan struct{})
			updated := make(chan error, 1)
			viewed := make(chan error, 1)
			closed := make(chan error, 1)
			go func() {
				viewed <- f.View(ctx, func(r store.Reader) error {
					running <- struct{}{}
					<-proceed
					return errOf(r.List(store.Query{Kind: "tenant"}))
				})
			}()
			go func() {
				updated <- f.Update(ctx, func(tx store.Tx) error {
					running <- struct{}{}
					<-proceed
					return tx.Create(tenant("a"))
				})
			}()
			wait.Receive(t, "a transaction starts", running)
			wait.Receive(t, "a transaction starts", running)
			go func() { closed <- f.Close() }()
			close(proceed)
			if err := errors.Join(
				wait.Receive(t, "Update returns", updated),
				wait.Receive(t, "View returns", viewed),
				wait.Receive(t, "Close returns", closed),
			); err != nil {
				t.Error(err)
			}
			f.open()
			f.get("tenant", "a")
		},
		"OpenWithCanceledContext": func(t *testing.T, f *fixture) {
			ended, cancel := context.WithCancel(ctx)
			cancel()
			if _, err := b.Open(ended, t.TempDir(), f.kinds); !errors.Is(err, context.Canceled) {
				t.Errorf("got %v, want context.Canceled", err)
			}
		},
	}.run(t, b)
}
