package storetest

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"freehold.dev/freehold/internal/kernel/store"
)

// testHints tests that [store.ExpectEmpty] changes no result.
func testHints(t *testing.T, b Backend) {
	children := store.Query{Kind: "machine", Prefix: "a/"}
	hinted := store.ExpectEmpty(ctx, store.Query{Kind: "tenant", Name: "a"}, children)
	// checkTaken requires the tenant and one child to exist.
	checkTaken := func(tx store.Tx) error {
		if err := tx.Create(tenant("a")); !errors.Is(err, store.ErrExists) {
			return errors.Join(errors.New("want ErrExists"), err)
		}
		l, err := tx.List(children)
		if err == nil && l.Total != 1 {
			return fmt.Errorf("%d children, want 1", l.Total)
		}
		return err
	}
	cases{
		"WrongHint": func(t *testing.T, f *fixture) {
			f.create(tenant("a"))
			f.create(machine("a/m"))
			if err := f.Update(hinted, checkTaken); err != nil {
				t.Error(err)
			}
		},
		"OwnWrites": func(t *testing.T, f *fixture) {
			err := f.Update(hinted, func(tx store.Tx) error {
				return errors.Join(tx.Create(tenant("a")), tx.Create(machine("a/m")), checkTaken(tx))
			})
			if err != nil {
				t.Error(err)
			}
		},
		"RaceForNames": func(t *testing.T, f *fixture) {
			const writers, names = 8, 10
			handles := []*fixture{f}
			if b.Shared {
				handles = append(handles, f.another())
			}
			var won atomic.Int64
			var group sync.WaitGroup
			for i := range writers {
				group.Go(func() {
					for n := range names {
						undo := i%3 == 0
						switch err := createFamily(handles[i%len(handles)], fmt.Sprint("t", n), undo); {
						case err == nil:
							won.Add(1)
						case !errors.Is(err, store.ErrExists) && !errors.Is(err, errRollback):
							t.Error(err)
						}
					}
				})
			}
			group.Wait()
			if won.Load() != names {
				t.Errorf("%d creates succeeded, want %d", won.Load(), names)
			}
		},
	}.run(t, b)
}

// createFamily creates a tenant and its child with hints, and rolls back if undo is set. It checks that
// either both existed or neither.
func createFamily(s store.Store, name string, undo bool) error {
	children := store.Query{Kind: "machine", Prefix: name + "/"}
	return s.Update(store.ExpectEmpty(ctx, store.Query{Kind: "tenant", Name: name}, children), func(tx store.Tx) error {
		l, err := tx.List(children)
		if err != nil {
			return err
		}
		err = tx.Create(tenant(name))
		if existed := errors.Is(err, store.ErrExists); existed != (l.Total > 0) {
			return fmt.Errorf("tenant %s existed: %t, but had %d children", name, existed, l.Total)
		}
		if err != nil {
			return err
		}
		if err := tx.Create(machine(name + "/m")); err != nil || !undo {
			return err
		}
		return errRollback
	})
}
