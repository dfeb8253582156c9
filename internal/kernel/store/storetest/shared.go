package storetest

import (
	"errors"
	"fmt"
	"strconv"
	"sync"
	"testing"

	"freehold.dev/freehold/internal/kernel/store"
)

// another opens a second handle on the fixture's store.
func (f *fixture) another() *fixture {
	f.t.Helper()
	g := &fixture{t: f.t, backend: f.backend, dir: f.dir, kinds: f.kinds}
	g.open()
	f.t.Cleanup(func() { _ = g.Close() })
	return g
}

// testShared tests a store that has several handles.
func testShared(t *testing.T, b Backend) {
	tenants := store.Query{Kind: "tenant"}
	cases{
		"SerialCounter": func(t *testing.T, f *fixture) {
			const writers, each = 6, 40
			handles, since := []*fixture{f, f.another()}, f.revision()
			watchers := []store.Watcher{handles[0].watch(since, tenants), handles[1].watch(since, tenants)}
			var group sync.WaitGroup
			for i := range writers {
				group.Go(func() {
					for range each {
						if err := handles[i%2].Update(ctx, func(tx store.Tx) error { return errOf(incrementCounters(tx, 0)) }); err != nil {
							t.Error(err)
						}
					}
				})
			}
			group.Wait()
			for i, h := range handles {
				h.view(func(r store.Reader) error {
					n, err := countOf(r, 0) // also checks the order of the appended rows
					if n != writers*each {
						t.Errorf("handle %d: count %d, want %d", i, n, writers*each)
					}
					return err
				})
				for n := 1; n <= writers*each; n++ {
					if batch := h.next(watchers[i]); batch.Revision != since+int64(n) || string(batch.Events[0].Object.Spec) != strconv.Itoa(n) {
						t.Fatalf("handle %d: batch %d has revision %d and count %s", i, n, batch.Revision, batch.Events[0].Object.Spec)
					}
				}
			}
		},
		"ResumeOnOtherHandle": func(t *testing.T, f *fixture) {
			g := f.another()
			for i := range 50 {
				w := g.watch(f.create(tenant(fmt.Sprint("seen", i))).Revision, tenants)
				name := fmt.Sprint("new", i)
				f.create(tenant(name))
				expect(t, summarize(g.next(w)), "ADDED "+name)
				w.Close()
				f, g = g, f
			}
		},
		"CompactionByOtherHandle": func(t *testing.T, f *fixture) {
			g := f.another()
			first := f.create(tenant("a")).Revision
			last := f.create(tenant("b")).Revision
			if err := g.Compact(ctx, 0, 0); err != nil {
				t.Fatal(err)
			}
			if _, err := f.Watch(ctx, first, tenants); !errors.Is(err, store.ErrCompacted) {
				t.Errorf("got %v, want ErrCompacted", err)
			}
			w := f.watch(last, tenants)
			g.create(tenant("c"))
			expect(t, summarize(f.next(w)), "ADDED c")
		},
		"ConcurrentFirstOpen": func(t *testing.T, f *fixture) {
			const handles = 4
			g := &fixture{t: t, backend: b, dir: t.TempDir(), kinds: f.kinds}
			var group sync.WaitGroup
			for i := range handles {
				group.Go(func() {
					s, err := b.Open(ctx, g.dir, g.kinds)
					if err == nil {
						err = errors.Join(s.Update(ctx, func(tx store.Tx) error { return tx.Create(tenant(fmt.Sprint(i))) }), s.Close())
					}
					if err != nil {
						t.Error(err)
					}
				})
			}
			group.Wait()
			expect(t, g.another().names(tenants), "0", "1", "2", "3")
		},
		"ReindexByOtherHandle": func(t *testing.T, f *fixture) {
			f.kinds = testedKinds()
			f.kinds[0].Indexes = map[string]func(*store.Object) []string{"owner": owners}
			f.another().create(tenant("a"))
			// The outdated process must not keep a lease, which is a blob, or stay ready.
			for name, err := range map[string]error{
				"create":   f.Update(ctx, func(tx store.Tx) error { return tx.Create(tenant("b")) }),
				"put blob": f.Update(ctx, func(tx store.Tx) error { return tx.PutBlob("b", nil) }),
				"check":    f.Check(ctx),
			} {
				if !errors.Is(err, store.ErrUnavailable) {
					t.Errorf("%s: %v, want ErrUnavailable", name, err)
				}
			}
			expect(t, f.names(tenants), "a")
		},
	}.run(t, b)
}
