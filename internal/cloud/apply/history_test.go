package apply

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

// applies returns all stored applies, newest first.
func (d *fixture) applies() (out []cloudv1.Apply) {
	d.Helper()
	err := d.Store.View(d.Context(), func(r store.Reader) error {
		objects, _, err := cloud.Applies.List(r, store.Query{NewestFirst: true})
		for _, o := range objects {
			out = append(out, o.Status)
		}
		return err
	})
	if err != nil {
		d.Fatal(err)
	}
	return out
}

func (d *fixture) update(f func(store.Tx, *Record) error) {
	d.Helper()
	if err := d.withRecord(d.Context(), d.tenant.UID, f); err != nil {
		d.Fatal(err)
	}
}

func (d *fixture) restart() {
	d.close()
	d.open(d.Store)
}

// newBubbleFixture returns a fixture without a listener, for tests that start no runs.
func newBubbleFixture(t *testing.T) *fixture {
	d := &fixture{T: t, tenant: &cloud.Tenant{}, Service: &Service{
		Store: testkit.Store(t, cloud.Kinds()...), Dir: t.TempDir(), Now: time.Now, Wake: func(string) {},
		ctx: t.Context(), active: map[string]bool{}, expiry: map[string]*time.Timer{},
	}}
	d.tenant.Name = "prod"
	d.update(func(tx store.Tx, _ *Record) error { return cloud.Tenants.Create(tx, d.tenant) })
	return d
}

func TestWatchApply(t *testing.T) {
	d := newFixture(t)
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	w, err := d.Store.Watch(ctx, store.Oldest, store.Query{Kind: cloud.Applies.Kind.Name, Prefix: "prod/"})
	if err != nil {
		t.Fatal(err)
	}
	defer w.Close()
	spec := d.things(map[string]tofutest.Thing{"a": {}})
	id := d.queueOne(spec)
	d.apply(spec)
	var results []string
	for !slices.Contains(results, "succeeded") {
		batch, err := w.Next(ctx)
		if err != nil {
			t.Fatalf("after %v: %v", results, err)
		}
		for _, e := range batch.Events {
			a, err := cloud.Applies.Decode(e.Object)
			if err != nil || a.Name != "prod/"+id {
				t.Fatalf("event for %+v, error %v", a, err)
			}
			results = append(results, a.Status.Result)
		}
	}
	if diff := cmp.Diff([]string{"queued", "running", "succeeded"}, slices.Compact(results)); diff != "" {
		t.Errorf("results (-want +got):\n%s", diff)
	}
}

func TestProgressIsThrottled(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		d := newBubbleFixture(t)
		d.fakeRun("run-1")
		revision := func() (n int64) {
			d.update(func(tx store.Tx, _ *Record) error { n = tx.Revision(); return nil })
			return n
		}
		before := revision()
		go d.publish(t.Context(), d.tenant.UID, *d.record().Run)
		for i := 1; i <= 100; i++ {
			progress := fmt.Sprintf(`{"plan":{"add":%d},"updated":%q}`, i, time.Now().Format(time.RFC3339Nano))
			d.writeFile(d.tenant.UID, "runs/run-1/progress.json", progress)
			<-time.After(progressInterval / 50)
		}
		<-time.After(time.Minute)
		if writes, a := revision()-before, d.applies()[0]; writes > 2 || a.Plan.Add != 100 {
			t.Errorf("got %d writes and %+v, want at most 2 and the final progress", writes, a)
		}
	})
}

func TestQueuedApplyExpires(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		d := newBubbleFixture(t)
		spec := d.things(nil)
		id := d.queueOne(spec)
		// The tenant loses the race for the free capacity and rejoins the queue.
		if err := d.acquire("other", "other", false); err != nil {
			t.Fatal(err)
		}
		if err := d.Begin(t.Context(), spec); !errors.Is(err, ErrSaturated) {
			t.Fatal(err)
		}
		<-time.After(2 * startTimeout)
		if got := d.applies(); len(got) != 1 || got[0].ID != id {
			t.Fatalf("while queued: got %+v, want apply %s", got, id)
		}
		d.release("other")
		<-time.After(2 * startTimeout)
		if got := d.applies(); len(got) != 0 || d.record().Queued != nil {
			t.Errorf("apply did not expire: %+v", got)
		}
	})
}

func TestRestartDropsQueuedApply(t *testing.T) {
	d := newFixture(t)
	d.queueOne(d.things(nil))
	d.restart()
	if got := d.applies(); len(got) != 0 {
		t.Errorf("applies after restart: %+v", got)
	}
}

func TestRunOfDeletedTenantDoesNotAffectSuccessor(t *testing.T) {
	d := newFixture(t)
	d.fakeRun("current")
	d.update(func(tx store.Tx, _ *Record) error {
		return (&Record{UID: "old", Tenant: "prod", Run: &Run{ID: "stale"}}).write(tx)
	})
	if err := errors.Join(d.Settle(t.Context(), "old", "prod"), d.Erase(t.Context(), "old")); err != nil {
		t.Fatal(err)
	}
	if got := d.applies(); len(got) != 1 || got[0].ID != "current" {
		t.Errorf("got %+v, want only the current tenant's apply", got)
	}
}

func TestRelativeDirIsResolved(t *testing.T) {
	d := newFixture(t)
	want := d.Dir
	t.Chdir(d.dir)
	d.dir = "."
	d.restart()
	if d.Dir != want {
		t.Errorf("Dir = %q, want %q", d.Dir, want)
	}
}
