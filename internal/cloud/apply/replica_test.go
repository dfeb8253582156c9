package apply

import (
	"context"
	"errors"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/wait"
)

// link is a replica's connection to the store.
type link struct {
	store.Store
	cut atomic.Bool
	// dropStates makes only the updates of the state backend fail.
	dropStates atomic.Bool
}

func (l *link) Update(ctx context.Context, f func(store.Tx) error) error {
	if l.cut.Load() || l.dropStates.Load() && ctx.Value(http.ServerContextKey) != nil {
		return store.ErrUnavailable
	}
	return l.Store.Update(ctx, f)
}

// replica returns another service with the same store and tenant.
func (d *fixture) replica(name string, lease time.Duration) (*fixture, *link) {
	d.Helper()
	r, l := *d, &link{Store: d.Store}
	config := d.config(l)
	config.Dir, config.Replica, config.Lease = d.TempDir(), name, lease
	var err error
	if r.Service, err = New(d.Context(), config); err != nil {
		d.Fatal(err)
	}
	d.Cleanup(func() {
		l.cut.Store(false)
		l.dropStates.Store(false)
		r.close()
	})
	return &r, l
}

// beginSlow starts a run that does not finish, and waits until it has created the resource "a".
func (d *fixture) beginSlow(slow tofutest.Thing) (id string) {
	d.Helper()
	if err := d.Begin(d.Context(), d.things(map[string]tofutest.Thing{"a": {}, "slow": slow})); err != nil {
		d.Fatal(err)
	}
	wait.NoError(d.T, "the run is applying", func() error { _, err := os.Stat(filepath.Join(d.resourceDir, "a")); return err })
	return d.record().Run.ID
}

func (d *fixture) awaitResult() RunResult {
	d.Helper()
	return *wait.Until(d.T, "the run is settled", func() (*Record, bool) { rec := d.record(); return rec, rec.Run == nil }).Last
}

func TestRemoteRun(t *testing.T) {
	for want, stop := range map[string]func(d *fixture, id string) error{
		Canceled: func(d *fixture, id string) error {
			_, err := d.Cancel(d.Context(), "prod", id, "alice")
			return err
		},
		string(tofu.Interrupted): func(d *fixture, _ string) error { return d.Interrupt(d.Context(), d.tenant.UID) },
	} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			d := newFixture(t)
			owner, _ := d.replica("a", time.Hour)
			id := owner.beginSlow(tofutest.Thing{Delay: 600000})

			leader, _ := d.replica("b", time.Hour)
			err := errors.Join(leader.Lead(t.Context()), leader.Settle(t.Context(), d.tenant.UID, "prod"))
			if !errors.Is(err, ErrRunning) || !errors.Is(leader.Begin(t.Context(), d.things(nil)), ErrRunning) {
				t.Fatalf("the leader did not wait for the live run: %v", err)
			}
			log, err := leader.Log(t.Context(), "prod", id)
			if err != nil {
				t.Fatal(err)
			}
			if lines, err := log.Next(t.Context()); err != nil || len(lines) == 0 {
				t.Errorf("the log of the live run: %q, %v", lines, err)
			}
			if err := stop(leader, id); err != nil {
				t.Fatal(err)
			}
			if last := d.awaitResult(); last.Result != want || d.record().State == nil {
				t.Errorf("result %+v, state %+v", last, d.record().State)
			}
		})
	}
}

func TestRunStopsBeforeItIsAbandoned(t *testing.T) {
	t.Parallel()
	const lease = 9 * time.Second
	d := newFixture(t)
	owner, link := d.replica("a", lease)
	leader, _ := d.replica("b", lease)
	owner.beginSlow(tofutest.Thing{Hang: true})
	link.cut.Store(true)

	explained := false
	wait.NoError(t, "the leader abandons the run", func() error {
		err := leader.Settle(t.Context(), d.tenant.UID, "prod")
		explained = explained || err != nil && strings.Contains(err.Error(), "replica a")
		return err
	})
	// The supervisor may still be trying to upload states, but OpenTofu has exited.
	if p, err := owner.Service.dir(d.tenant.UID).Progress(d.record().Last.ID); err != nil || p.Phase == tofu.PhaseApplying {
		t.Errorf("the abandoned run is %s: %v", p.Phase, err)
	}
	if last := d.record().Last; last.Result != string(tofu.Killed) || !explained {
		t.Errorf("result %+v; the wait was explained: %v", last, explained)
	}

	// The old owner's state has the higher serial, but has diverged.
	leader.apply(d.things(map[string]tofutest.Thing{"a": {}}))
	stored := d.record().State
	link.cut.Store(false)
	wait.Until(t, "the old owner gives up", func() (any, bool) { return nil, !owner.IsActive(d.tenant.UID) })
	owner.writeFile(d.tenant.UID, "runs/old/spool/000000000099.tfstate", envelope(99, stored.Lineage, "diverged"))
	if err := owner.recoverStates(t.Context(), d.tenant.UID, "prod"); err != nil || d.record().State.MD5 != stored.MD5 {
		t.Errorf("the state became %+v: %v", d.record().State, err)
	}
}

func TestStageWaitsForStoredState(t *testing.T) {
	t.Parallel()
	d := newFixture(t)
	owner, link := d.replica("a", time.Hour)
	link.dropStates.Store(true)
	spec := d.things(map[string]tofutest.Thing{"keys": {}})
	next := d.things(map[string]tofutest.Thing{"keys": {}, "machine": {}}).Stages[0]
	next.Name = "machines"
	spec.Stages = append(spec.Stages, next)
	if err := owner.Begin(t.Context(), spec); err != nil {
		t.Fatal(err)
	}
	id := d.record().Run.ID
	wait.Until(t, "the second stage is due", func() (tofu.Progress, bool) {
		p, _ := owner.Service.dir(d.tenant.UID).Progress(id)
		return p, p.Stage == next.Name
	})
	if err := owner.Interrupt(t.Context(), d.tenant.UID); err != nil {
		t.Fatal(err)
	}
	if last := d.awaitResult(); last.Result != string(tofu.Interrupted) {
		t.Errorf("result %+v", last)
	}
	if _, err := os.Stat(filepath.Join(d.resourceDir, "machine")); err == nil {
		t.Error("the second stage ran before the first one's state was stored")
	}
}

func TestReplicaStartsAfterTenantsWereErasedElsewhere(t *testing.T) {
	d := newFixture(t)
	owner, _ := d.replica("a", time.Hour)
	owner.apply(d.things(map[string]tofutest.Thing{"a": {}}))
	id := d.record().Last.ID
	if err := d.Erase(t.Context(), d.tenant.UID); err != nil {
		t.Fatal(err)
	}
	if lines, err := (&Log{store: d.Store, uid: d.tenant.UID, id: id}).read(t.Context()); !errors.Is(err, io.EOF) {
		t.Errorf("the log was not erased: %q, %v", lines, err)
	}
	if err := owner.adopt(t.Context()); err != nil {
		t.Error(err)
	}
}
