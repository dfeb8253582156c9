package controller_test

import (
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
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
}
