package apply

import (
	"context"
	"errors"
	"sync"
	"testing"

	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/kernel/store"
)

// hookedStore calls a hook before and after each update. The hook is not reentered.
type hookedStore struct {
	store.Store
	mu   sync.Mutex
	hook func()
}

func (w *hookedStore) Update(ctx context.Context, f func(store.Tx) error) error {
	w.runHook()
	defer w.runHook()
	return w.Store.Update(ctx, f)
}

func (w *hookedStore) runHook() {
	if !w.mu.TryLock() {
		return
	}
	defer w.mu.Unlock()
	if w.hook != nil {
		w.hook()
	}
}

func (w *hookedStore) setHook(f func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.hook = f
}

func newHookedFixture(t *testing.T) (*fixture, *hookedStore) {
	t.Helper()
	d := newFixture(t)
	d.close()
	w := &hookedStore{Store: d.Store}
	d.open(w)
	return d, w
}

// queueOne queues an apply and then frees capacity for it, without starting it.
func (d *fixture) queueOne(spec Spec) (id string) {
	d.Helper()
	d.MaxParallel = 1
	if err := d.acquire("other", "other", false); err != nil {
		d.Fatal(err)
	}
	if err := d.Begin(d.Context(), spec); !errors.Is(err, ErrSaturated) {
		d.Fatal(err)
	}
	list := d.applies()
	if len(list) != 1 {
		d.Fatalf("got %+v, want one apply", list)
	}
	d.Service.release("other")
	return list[0].ID
}

func TestQueuedApplyVisibleDuringStart(t *testing.T) {
	d, w := newHookedFixture(t)
	spec := d.things(map[string]tofutest.Thing{"a": {}})
	id := d.queueOne(spec)
	log, err := d.Log(t.Context(), "prod", id)
	if err != nil {
		t.Fatal(err)
	}
	calls := 0
	w.setHook(func() {
		if rec := d.record(); rec.Last != nil {
			return
		}
		calls++
		if a, err := d.Apply(t.Context(), "prod", id); err != nil || a.FinishedAt != nil {
			t.Errorf("call %d: %+v, %v", calls, a, err)
		}
		if _, err := log.read(t.Context()); err != nil {
			t.Errorf("call %d: read the log: %v", calls, err)
		}
	})
	last := d.apply(spec)
	if w.setHook(nil); last.ID != id || calls < 2 {
		t.Errorf("%+v after %d calls", last, calls)
	}
}

func TestCancelDuringStart(t *testing.T) {
	for name, recorded := range map[string]bool{"before the run is recorded": false, "before the process starts": true} {
		t.Run(name, func(t *testing.T) {
			d, w := newHookedFixture(t)
			spec := d.things(map[string]tofutest.Thing{"slow": {Delay: 600000}})
			id, canceled := d.queueOne(spec), false
			w.setHook(func() {
				if canceled || (d.record().Run != nil) != recorded {
					return
				}
				canceled = true
				if _, err := d.Cancel(t.Context(), "prod", id, "alice"); err != nil {
					t.Error(err)
				}
			})
			if !recorded {
				if err := d.Begin(t.Context(), spec); !errors.Is(err, ErrHeld) {
					t.Errorf("Begin() = %v, want ErrHeld", err)
				}
			} else if last := d.apply(spec); last.Result != Canceled {
				t.Errorf("%+v", last)
			}
			w.setHook(nil)
			if rec := d.record(); !rec.Holds(spec.Digest) || rec.Run != nil {
				t.Errorf("%+v", rec)
			}
		})
	}
}
