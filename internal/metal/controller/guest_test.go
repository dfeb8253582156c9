package controller_test

import (
	"context"
	"errors"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/metaltest"
	"freehold.dev/freehold/internal/metal/vm"
)

func TestKeysStayPendingUntilInstalled(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	replace := func(comment string) {
		t.Helper()
		_, applied, err := r.SetSSHKeys(t.Context(), "a", []string{"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIPzVfYtPs4QX3Vv0l3zSoVx0IcsNbGD9Sr1oHVLqXBPc " + comment})
		if err != nil || applied {
			t.Fatalf("applied %v, %v", applied, err)
		}
		r.settle()
	}
	expect := func(pending, converged bool) {
		t.Helper()
		if rec := r.get("a"); rec.Status.KeysPending(rec.Spec) != pending || (rec.Status.Generation == rec.Spec.Generation) != converged {
			t.Fatalf("want pending %v, converged %v: %+v", pending, converged, rec.Status)
		}
	}

	r.host.IgnoreUpdates("a", true)
	replace("running")
	r.advance(time.Hour)
	r.start() // the daemon restarts
	r.advance(time.Hour)
	expect(true, false)
	r.host.IgnoreUpdates("a", false)
	r.advance(vm.MaxRetryDelay)
	expect(false, true)
	calls := r.host.Calls()
	r.advance(time.Hour)
	if more := r.host.Calls() - calls; more > 60*3+40 {
		t.Fatalf("%d calls in an idle hour", more)
	}

	ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerStopped))
	r.advance(time.Minute)
	replace("stopped")
	expect(true, true)
	ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerRunning))
	r.settle()
	expect(false, true)

	// A restart brings back a guest that powered itself off, without a new generation.
	r.host.PowerOff("a")
	r.advance(time.Minute)
	r.host.IgnoreUpdates("a", true)
	replace("powered off")
	expect(true, false)
}

func TestGuestIsAlwaysThawed(t *testing.T) {
	for name, c := range map[string]struct {
		call   string
		fault  metaltest.Fault
		frozen bool
	}{
		"no fault":           {frozen: true},
		"freeze fails":       {call: "Guest.Freeze", fault: metaltest.Fault{FailBefore: true}},
		"freeze times out":   {call: "Guest.Freeze", fault: metaltest.Fault{FailAfter: true}},
		"crash after freeze": {call: "Guest.Freeze", fault: metaltest.Fault{CrashAfter: true}},
		"thaw fails":         {call: "Guest.Thaw", fault: metaltest.Fault{FailBefore: true}},
	} {
		t.Run(name, func(t *testing.T) {
			r := newFixture(t)
			r.running("a")
			r.host.Inject = func(call string) metaltest.Fault { return map[string]metaltest.Fault{c.call: c.fault}[call] }
			func() {
				defer func() {
					if recover() != nil {
						r.start()
					}
				}()
				ctx, cancel := context.WithCancel(t.Context())
				frozen, err := r.c.WhileFrozen(ctx, "a", func() error {
					if c.frozen && !r.host.Frozen("a") {
						t.Error("the guest is not frozen")
					}
					cancel()
					return nil
				})
				if frozen != c.frozen || err != nil || ctx.Err() == nil {
					t.Errorf("WhileFrozen = %v, %v; callback ran: %v", frozen, err, ctx.Err() != nil)
				}
			}()
			r.advance(time.Minute)
			if r.host.Frozen("a") && r.get("a").Status.Error == nil {
				t.Error("the guest is frozen, but the VM reports no error")
			}
			r.host.Inject = nil
			r.advance(vm.MaxRetryDelay)
			if rec := r.get("a"); r.host.Frozen("a") || rec.Status.Checkpoint.Frozen || rec.Status.Error != nil {
				t.Errorf("frozen: %v, status: %+v", r.host.Frozen("a"), rec.Status)
			}
		})
	}
}

func TestMigratingGuestIsNotFrozen(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	if err := r.store.Update(t.Context(), func(tx store.Tx) error { _, err := vm.LockSource(tx, "a", "m"); return err }); err != nil {
		t.Fatal(err)
	}
	if frozen, err := r.c.WhileFrozen(t.Context(), "a", func() error { return nil }); frozen || !errors.Is(err, vm.ErrConflict) {
		t.Errorf("WhileFrozen = %v, %v; want a conflict", frozen, err)
	}
}

func TestClockIsCheckedAfterEveryPause(t *testing.T) {
	r := newFixture(t)
	expect := func(after string, want int) {
		t.Helper()
		r.advance(2 * time.Minute)
		if r.clockChecks != want {
			t.Errorf("%d clock checks after %s, want %d", r.clockChecks, after, want)
		}
		r.clockChecks = 0
	}
	setLock := func(lock *vm.Lock) {
		rec := r.get("a")
		rec.Spec.Lock = lock
		if err := r.store.Update(t.Context(), func(tx store.Tx) error { return vm.Records.Update(tx, rec) }); err != nil {
			t.Fatal(err)
		}
	}
	r.running("a")
	expect("the boot", 0)
	ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerPaused))
	expect("pausing", 0)
	ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerRunning))
	expect("resuming", 1)
	r.host.FailIO("a")
	expect("a write error", 1)
	r.start()
	expect("a restart of the daemon", 1)
	setLock(&vm.Lock{Hold: vm.HoldSending})
	expect("the start of a migration", 0)
	setLock(nil)
	expect("the end of a migration", 1)
}
