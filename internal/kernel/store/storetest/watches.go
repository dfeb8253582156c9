package storetest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/wait"
)

func testWatches(t *testing.T, b Backend) {
	cases{
		"InitialSnapshot": func(t *testing.T, f *fixture) {
			f.create(tenant("a"))
			f.create(machine("m"))
			f.create(tenant("b"))
			w := f.watch(0, store.Query{Kind: "tenant"})
			batch := f.next(w)
			if !batch.Initial || batch.Revision != f.revision() {
				t.Errorf("initial %v at %d, want true at %d", batch.Initial, batch.Revision, f.revision())
			}
			expect(t, summarize(batch), "ADDED a", "ADDED b")
			f.create(tenant("c"))
			batch = f.next(w)
			if batch.Initial || batch.Revision != f.revision() {
				t.Errorf("then: initial %v at %d", batch.Initial, batch.Revision)
			}
			expect(t, summarize(batch), "ADDED c")
		},
		"EmptySnapshot": func(t *testing.T, f *fixture) {
			batch := f.next(f.watch(0, store.Query{Kind: "tenant"}))
			if !batch.Initial || len(batch.Events) != 0 || batch.Revision == 0 {
				t.Errorf("got %+v, want an empty initial batch with a revision to resume after", batch)
			}
			f.create(tenant("a"))
			expect(t, summarize(f.next(f.watch(batch.Revision, store.Query{Kind: "tenant"}))), "ADDED a")
		},
		"ObjectLifecycle": func(t *testing.T, f *fixture) {
			w := f.watch(0, store.Query{Kind: "tenant"})
			f.next(w)
			o := tenant("a")
			o.Finalizers = []string{"x"}
			f.create(o)
			f.change("tenant", "a", func(o *store.Object) { o.Status = json.RawMessage(`{"phase":"forming"}`) })
			f.remove("tenant", "a")
			f.change("tenant", "a", func(o *store.Object) { o.Finalizers = nil })
			for _, want := range []string{"ADDED a", "MODIFIED a", "MODIFIED a", "DELETED a"} {
				batch := f.next(w)
				expect(t, summarize(batch), want)
				if o := batch.Events[0].Object; o.Revision != batch.Revision {
					t.Errorf("%s: object at %d in batch %d", want, o.Revision, batch.Revision)
				}
			}
		},
		"OneBatchPerTransaction": func(t *testing.T, f *fixture) {
			f.create(tenant("gone"))
			w := f.watch(0, store.Query{Kind: "tenant"}, store.Query{Kind: "machine"})
			f.next(w)
			f.update(func(tx store.Tx) error {
				a := tenant("a")
				if err := errors.Join(tx.Create(a), tx.Create(machine("m")), errOf(tx.Delete("tenant", "gone", 0))); err != nil {
					return err
				}
				a.Status = json.RawMessage(`{}`)
				return tx.Update(a)
			})
			batch := f.next(w)
			expect(t, summarize(batch), "ADDED a", "ADDED m", "DELETED gone")
			if got := string(batch.Events[0].Object.Status); got != `{}` {
				t.Errorf("status %q, want the transaction's final status", got)
			}
		},
		"CoalescesWithinTransaction": func(t *testing.T, f *fixture) {
			for _, name := range []string{"back", "gone", "in", "removed"} {
				f.create(machine(name, "zone", map[bool]string{true: "b", false: "a"}[name == "in"]))
			}
			since := f.revision()
			w := f.watch(since, store.Query{Kind: "machine", Selector: selector(t, "zone=a")})
			f.update(func(tx store.Tx) error {
				move := func(name string, zones ...string) error {
					for _, zone := range zones {
						o, err := tx.Get("machine", name)
						if err != nil {
							return err
						}
						o = o.Clone()
						o.Labels = map[string]string{"zone": zone}
						if err := tx.Update(o); err != nil {
							return err
						}
					}
					return nil
				}
				return errors.Join(
					move("back", "b", "a"), move("gone", "c", "b"), move("in", "c", "a"),
					move("removed", "b"), errOf(tx.Delete("machine", "removed", 0)),
				)
			})
			want := []string{"MODIFIED back", "DELETED gone", "ADDED in", "DELETED removed"}
			expect(t, summarize(f.next(w)), want...)
			f.reopen()
			expect(t, summarize(f.next(f.watch(since, store.Query{Kind: "machine", Selector: selector(t, "zone=a")}))), want...)
		},
		"CreateThenDeleteEmitsNothing": func(t *testing.T, f *fixture) {
			w := f.watch(f.revision(), store.Query{Kind: "tenant"})
			f.update(func(tx store.Tx) error {
				b := tenant("b")
				if err := errors.Join(tx.Create(tenant("a")), tx.Create(b), tx.Create(tenant("c")), errOf(tx.Delete("tenant", "a", 0))); err != nil {
					return err
				}
				b.Status = json.RawMessage(`{}`)
				return errors.Join(tx.Update(b), errOf(tx.Delete("tenant", "c", 0)), tx.Create(tenant("a")))
			})
			batch := f.next(w)
			expect(t, summarize(batch), "ADDED b", "ADDED a")
			if got := string(batch.Events[0].Object.Status); got != `{}` {
				t.Errorf("status %q, want the transaction's final status", got)
			}
		},
		"ReplacedIsDeletedAndAdded": func(t *testing.T, f *fixture) {
			old := f.create(tenant("a")).UID
			w := f.watch(0, store.Query{Kind: "tenant"})
			f.next(w)
			f.update(func(tx store.Tx) error {
				return errors.Join(errOf(tx.Delete("tenant", "a", 0)), tx.Create(tenant("a")))
			})
			batch := f.next(w)
			expect(t, summarize(batch), "DELETED a", "ADDED a")
			if batch.Events[0].Object.UID != old || batch.Events[1].Object.UID == old {
				t.Error("want the old UID deleted and a new one added")
			}
		},
		"ChangesMatchesWatch": func(t *testing.T, f *fixture) {
			zone := store.Query{Kind: "machine", Selector: selector(t, "zone=a")}
			f.create(tenant("a"))
			since := f.revision()
			f.create(machine("m", "zone", "a"))
			f.change("tenant", "a", func(o *store.Object) { o.Status = json.RawMessage(`{}`) })
			f.change("machine", "m", func(o *store.Object) { o.Labels = map[string]string{"zone": "b"} })
			f.create(tenant("b"))
			changes := func(since int64, last int, queries ...store.Query) (all []string) {
				f.view(func(r store.Reader) error {
					batches, err := r.Changes(since, last, queries...)
					for _, b := range batches {
						if b.Initial || b.Revision <= since || b.Revision > r.Revision() {
							t.Errorf("a batch at %d, initial %v, after %d in a view of %d", b.Revision, b.Initial, since, r.Revision())
						}
						all = append(all, summarize(b)...)
					}
					return err
				})
				return all
			}
			both := []store.Query{{Kind: "tenant"}, zone}
			expect(t, changes(0, 100, both...), "ADDED a", "ADDED m", "MODIFIED a", "DELETED m", "ADDED b")
			expect(t, changes(since, 100, zone), "ADDED m", "DELETED m")
			expect(t, changes(since, 2, both...), "DELETED m", "ADDED b")
			expect(t, changes(f.revision(), 100, both...))
			size := f.create(tenant("c")).Size()
			f.create(machine("other", "zone", "b"))
			expect(t, changes(0, 100, store.Query{Kind: "tenant", MaxBytes: 2 * size}), "ADDED b", "ADDED c")
			expect(t, changes(0, 100, store.Query{Kind: "tenant", MaxBytes: 1}), "ADDED c")
			f.view(func(r store.Reader) error {
				if _, err := r.Changes(r.Revision()+1, 100, zone); !errors.Is(err, store.ErrCompacted) {
					t.Errorf("future revision: %v, want ErrCompacted", err)
				}
				return nil
			})
		},
		"IgnoresNonMatchingObjects": func(t *testing.T, f *fixture) {
			w := f.watch(0, store.Query{Kind: "machine", Selector: selector(t, "zone=a")})
			f.next(w)
			f.create(machine("other", "zone", "b"))
			f.change("machine", "other", func(o *store.Object) { o.Labels["zone"] = "c" })
			f.remove("machine", "other")
			f.create(machine("m", "zone", "a"))
			expect(t, summarize(f.next(w)), "ADDED m")
		},
		"QuietKindSurvivesCompaction": func(t *testing.T, f *fixture) {
			w := f.watch(0, store.Query{Kind: "machine"})
			f.next(w)
			for i := range 10 {
				f.create(tenant(fmt.Sprint("t", i)))
			}
			if err := f.Compact(ctx, -time.Hour, 1); err != nil {
				t.Fatal(err)
			}
			f.create(machine("m", "zone", "a"))
			expect(t, summarize(f.next(w)), "ADDED m")
			f.create(machine("n", "zone", "a"))
			expect(t, summarize(f.next(w)), "ADDED n")
		},
		"LabelsMoveObjectsInAndOut": func(t *testing.T, f *fixture) {
			w := f.watch(0, store.Query{Kind: "machine", Selector: selector(t, "zone=a")})
			f.next(w)
			f.create(machine("m", "zone", "b"))
			since := f.revision()
			f.change("machine", "m", func(o *store.Object) { o.Labels = map[string]string{"zone": "a"} })
			f.change("machine", "m", func(o *store.Object) { o.Labels["rack"] = "7" })
			f.change("machine", "m", func(o *store.Object) { o.Labels = map[string]string{"zone": "c"} })
			f.change("machine", "m", func(o *store.Object) { o.Labels = map[string]string{"zone": "a"} })
			f.remove("machine", "m")
			want := []string{"ADDED m", "MODIFIED m", "DELETED m", "ADDED m", "DELETED m"}
			for _, event := range want {
				expect(t, summarize(f.next(w)), event)
			}
			f.reopen()
			w = f.watch(since, store.Query{Kind: "machine", Selector: selector(t, "zone=a")})
			for _, event := range want {
				expect(t, summarize(f.next(w)), event)
			}
		},
		"IndexesMoveObjectsInAndOut": func(t *testing.T, f *fixture) {
			w := f.watch(0, store.Query{Kind: "machine", Index: "owner", Value: "x"})
			f.next(w)
			f.create(machine("m"))
			since := f.revision()
			own := func(owners string) {
				f.change("machine", "m", func(o *store.Object) { o.Annotations = map[string]string{"owners": owners} })
			}
			own("x y")
			own("x")
			own("y")
			want := []string{"ADDED m", "MODIFIED m", "DELETED m"}
			for _, event := range want {
				expect(t, summarize(f.next(w)), event)
			}
			f.reopen()
			w = f.watch(since, store.Query{Kind: "machine", Index: "owner", Value: "x"})
			for _, event := range want {
				expect(t, summarize(f.next(w)), event)
			}
		},
		"SeveralQueriesReportAnObjectOnce": func(t *testing.T, f *fixture) {
			f.create(machine("a", "zone", "a", "role", "worker"))
			w := f.watch(0, store.Query{Kind: "machine", Selector: selector(t, "zone=a")},
				store.Query{Kind: "machine", Selector: selector(t, "role=worker")}, store.Query{Kind: "tenant", Name: "t"})
			expect(t, summarize(f.next(w)), "ADDED a")
			f.change("machine", "a", func(o *store.Object) { o.Labels = map[string]string{"role": "worker"} })
			expect(t, summarize(f.next(w)), "MODIFIED a")
			f.create(tenant("u"))
			f.create(tenant("t"))
			expect(t, summarize(f.next(w)), "ADDED t")
		},
		"IgnoresPagination": func(t *testing.T, f *fixture) {
			f.create(tenant("a"))
			f.create(tenant("b"))
			w := f.watch(0, store.Query{Kind: "tenant", Offset: 1, Limit: 1})
			expect(t, summarize(f.next(w)), "ADDED a", "ADDED b")
		},
		"ResumesAfterARevision": func(t *testing.T, f *fixture) {
			var revisions []int64
			for i := range 20 {
				revisions = append(revisions, f.create(tenant(fmt.Sprintf("t-%02d", i))).Revision)
			}
			for restarted := range 2 {
				for from := range revisions {
					w := f.watch(revisions[from], store.Query{Kind: "tenant"})
					for i := from + 1; i < len(revisions); i++ {
						batch := f.next(w)
						expect(t, summarize(batch), fmt.Sprintf("ADDED t-%02d", i))
						if batch.Initial || batch.Revision != revisions[i] {
							t.Fatalf("initial %v, revision %d, want %d", batch.Initial, batch.Revision, revisions[i])
						}
					}
				}
				if restarted == 0 {
					f.reopen()
				}
			}
		},
		"BeginsWithTheOldestChange": func(t *testing.T, f *fixture) {
			for i := range 4 {
				f.create(tenant(fmt.Sprint("t-", i)))
			}
			w := f.watch(store.Oldest, store.Query{Kind: "tenant"})
			for i := range 4 {
				batch := f.next(w)
				expect(t, summarize(batch), fmt.Sprint("ADDED t-", i))
				if batch.Initial {
					t.Error("a change is marked Initial")
				}
			}
			if err := f.Compact(ctx, -time.Hour, 2); err != nil {
				t.Fatal(err)
			}
			f.reopen()
			expect(t, summarize(f.next(f.watch(store.Oldest, store.Query{Kind: "tenant"}))), "ADDED t-2")
		},
		"Ready": func(t *testing.T, f *fixture) {
			w := f.watch(0, store.Query{Kind: "tenant"})
			if b, ok := w.Ready(); ok {
				t.Errorf("Ready returned %v before the snapshot", summarize(b))
			}
			f.next(w)
			if b, ok := w.Ready(); ok {
				t.Errorf("Ready returned %v without a change", summarize(b))
			}
			f.create(tenant("a"))
			f.create(machine("m"))
			f.create(tenant("b"))
			expect(t, summarize(f.next(w)), "ADDED a")
			if b, ok := w.Ready(); ok { // a backend may always report false
				expect(t, summarize(b), "ADDED b")
			} else {
				expect(t, summarize(f.next(w)), "ADDED b")
			}
			if b, ok := w.Ready(); ok {
				t.Errorf("%v was delivered twice", summarize(b))
			}
		},
		"FutureRevision": func(t *testing.T, f *fixture) {
			if _, err := f.Watch(ctx, f.revision()+1, store.Query{Kind: "tenant"}); !errors.Is(err, store.ErrCompacted) {
				t.Errorf("got %v, want ErrCompacted", err)
			}
		},
		"NextAfterTimeout": func(t *testing.T, f *fixture) {
			w := f.watch(0, store.Query{Kind: "tenant"})
			f.next(w)
			brief, cancel := context.WithTimeout(ctx, time.Millisecond)
			defer cancel()
			if _, err := w.Next(brief); !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("got %v, want DeadlineExceeded", err)
			}
			f.create(tenant("a"))
			if _, err := w.Next(brief); !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("expired context: got %v, want DeadlineExceeded", err)
			}
			expect(t, summarize(f.next(w)), "ADDED a")
		},
		"CloseUnblocksNext": func(t *testing.T, f *fixture) {
			w := f.watch(0, store.Query{Kind: "tenant"})
			f.next(w)
			ended := make(chan error)
			go func() {
				_, err := w.Next(ctx)
				ended <- err
			}()
			w.Close()
			w.Close()
			if err := wait.Receive(t, "Next returns", ended); !errors.Is(err, store.ErrClosed) {
				t.Errorf("got %v, want ErrClosed", err)
			}
		},
	}.run(t, b)
}

func testCompaction(t *testing.T, b Backend) {
	fill := func(f *fixture, n int) (revisions []int64) {
		for i := range n {
			revisions = append(revisions, f.create(tenant(fmt.Sprintf("t-%02d", i))).Revision)
		}
		return revisions
	}
	compact := func(f *fixture, keep time.Duration, min int) {
		f.t.Helper()
		if err := f.Compact(ctx, keep, min); err != nil {
			f.t.Fatalf("compact: %v", err)
		}
	}
	// A negative retention expires even the entries written in this microsecond.
	const old = -time.Hour
	cases{
		"KeepsTheLastEntries": func(t *testing.T, f *fixture) {
			revisions := fill(f, 20)
			compact(f, old, 5)
			for range 2 {
				for i, revision := range revisions {
					_, err := f.Watch(ctx, revision, store.Query{Kind: "tenant"})
					if gone := errors.Is(err, store.ErrCompacted); gone != (i < 14) {
						t.Errorf("watch after entry %d of 20, 5 kept: %v", i, err)
					}
					f.view(func(r store.Reader) error {
						batches, err := r.Changes(revision, 100, store.Query{Kind: "tenant"})
						gone := errors.Is(err, store.ErrCompacted)
						wrongCount := !gone && len(batches) != 19-i
						if gone != (i < 14) || wrongCount {
							t.Errorf("changes after entry %d of 20, 5 kept: %d, %v", i, len(batches), err)
						}
						all, err := r.Changes(0, 100, store.Query{Kind: "tenant"})
						if err == nil && len(all) != 5 {
							t.Errorf("%d changes are kept, want 5", len(all))
						}
						return err
					})
				}
				f.reopen()
			}
			w := f.watch(revisions[14], store.Query{Kind: "tenant"})
			for i := 15; i < 20; i++ {
				expect(t, summarize(f.next(w)), fmt.Sprintf("ADDED t-%02d", i))
			}
			if got := len(f.names(store.Query{Kind: "tenant"})); got != 20 {
				t.Errorf("compaction left %d objects of 20", got)
			}
		},
		"KeepsRecentEntries": func(t *testing.T, f *fixture) {
			revisions := fill(f, 5)
			compact(f, time.Hour, 0)
			expect(t, summarize(f.next(f.watch(revisions[0], store.Query{Kind: "tenant"}))), "ADDED t-01")
		},
		"RevisionsAreNotReused": func(t *testing.T, f *fixture) {
			revisions := fill(f, 3)
			compact(f, old, 0)
			f.reopen()
			if got := f.create(tenant("next")).Revision; got != revisions[2]+1 {
				t.Errorf("revision %d after %d", got, revisions[2])
			}
		},
		"LaggingWatcher": func(t *testing.T, f *fixture) {
			w := f.watch(0, store.Query{Kind: "tenant"})
			f.next(w)
			fill(f, 3)
			since := f.revision()
			f.reopen()
			w = f.watch(since, store.Query{Kind: "tenant"})
			f.change("tenant", "t-00", func(o *store.Object) { o.Labels = map[string]string{"a": "b"} })
			f.change("tenant", "t-00", func(o *store.Object) { o.Labels = map[string]string{"a": "c"} })
			compact(f, old, 0)
			waitCtx, cancel := context.WithTimeout(ctx, wait.Timeout)
			defer cancel()
			// Changes still in memory may be delivered, but none may be skipped.
			batch, err := w.Next(waitCtx)
			if err == nil && batch.Revision == since+1 {
				batch, err = w.Next(waitCtx)
				if err == nil && batch.Revision != since+2 {
					t.Errorf("skipped to %d", batch.Revision)
				}
				return
			}
			if !errors.Is(err, store.ErrCompacted) {
				t.Errorf("got %+v, %v; want the next change or ErrCompacted", batch, err)
			}
		},
		"MoreThanOneChunk": func(t *testing.T, f *fixture) {
			f.create(tenant("a"))
			for i := range 1300 {
				f.change("tenant", "a", func(o *store.Object) { o.Status = fmt.Append(nil, i) })
			}
			compact(f, old, 7)
			last := f.revision()
			if _, err := f.Watch(ctx, last-8, store.Query{Kind: "tenant"}); !errors.Is(err, store.ErrCompacted) {
				t.Errorf("watch from a compacted revision: %v, want ErrCompacted", err)
			}
			f.watch(last-7, store.Query{Kind: "tenant"})
		},
	}.run(t, b)
}

// summarize formats each event as "TYPE name".
func summarize(b store.Batch) []string {
	events := []string{}
	for _, e := range b.Events {
		events = append(events, fmt.Sprintf("%s %s", e.Type, e.Object.Name))
	}
	return events
}

func diff(want, got any) string { return cmp.Diff(want, got, cmpopts.EquateEmpty()) }
