package controller_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/metaltest"
	"freehold.dev/freehold/internal/metal/vm"
)

// fillableStore refuses updates while its fixture is full.
type fillableStore struct {
	store.Store
	fixture *fixture
}

func (s fillableStore) Update(ctx context.Context, f func(store.Tx) error) error {
	if s.fixture.full {
		return store.ErrFull
	}
	return s.Store.Update(ctx, f)
}

func (r *fixture) diskFault() error {
	if r.full {
		return errors.New("the host's disk is full")
	}
	return nil
}

func (r *fixture) wantFault(id string, state metalv1.State, message string) {
	r.t.Helper()
	s := r.get(id).Status
	if s.State != state || s.Error == nil || !strings.Contains(s.Error.Message, message) {
		r.t.Fatalf("%s is %s, want it %s with the error %q", id, describe(s), state, message)
	}
}

func TestFrozenGuestIsReportedWithoutTheStore(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	r.full = true
	r.host.FailIO("a")
	r.settle()
	r.wantFault("a", metalv1.StateFailed, "the host's disk is full")
	if r.c.StoreFault() == nil {
		t.Error("the store has no fault")
	}
	r.start()
	r.advance(20 * time.Minute)
	r.wantFault("a", metalv1.StateFailed, "the host's disk is full")

	r.full = false
	r.advance(5 * time.Second)
	r.want(r.get("a"), metalv1.StateRunning)
	if err := r.c.StoreFault(); err != nil {
		t.Errorf("with free space: %v", err)
	}
}

func TestBlockedChangeSaysWhy(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerStopped))
	r.full = true
	r.settle()
	r.wantFault("a", metalv1.StateRunning, "no room for its database")
}

func TestNetworkIsAdoptedWithoutTheStore(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	r.full = true
	r.host.SetDiskUsage("a", 1<<30) // makes the stored status outdated
	r.start()
	adopted := false
	r.host.Inject = func(call string) metaltest.Fault {
		adopted = adopted || call == "Network.Ensure"
		return metaltest.Fault{}
	}
	r.settle()
	if !adopted {
		t.Error("the guest's network services were not started")
	}
	r.want(r.get("a"), metalv1.StateRunning)
}

func TestFirstStartIsReportedWithoutTheStore(t *testing.T) {
	r := newFixture(t)
	r.host.Inject = func(call string) metaltest.Fault {
		r.full = r.full || call == "Hypervisor.Launch"
		return metaltest.Fault{}
	}
	r.create("a", testSpec())
	r.settle()
	r.host.FinishDownloads()
	r.settle()
	if s := r.get("a").Status; !r.full || s.StartedAt == nil {
		t.Fatalf("launched: %v; want a start time in %s", r.full, describe(s))
	}
}
