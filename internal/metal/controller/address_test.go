package controller_test

import (
	"errors"
	"net/netip"
	"slices"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
)

var oldAddress, newAddress = netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("192.0.2.2")

func taken(a netip.Addr) error { return &network.ConflictError{Address: a, Owner: "a printer"} }

// refusedChange returns a host whose VM "a" runs with the address former. Its spec has a new rate limit
// and newAddress, for which the probe fails with cause.
func refusedChange(t *testing.T, former netip.Addr, cause error) *fixture {
	t.Helper()
	r := newFixture(t)
	r.host.ProbeErrors = map[netip.Addr]error{newAddress: cause}
	r.running("a")
	for _, spec := range []metalv1.NetworkSpec{
		{Egress: metalv1.EgressUplink, PublicIPv4: former},
		{Egress: metalv1.EgressUplink, PublicIPv4: newAddress, PublicMbps: 5},
	} {
		ok[*vm.Record](r)(r.SetNetwork(t.Context(), "a", spec))
		r.settle()
	}
	return r
}

func (r *fixture) reboot() {
	r.host.Reboot()
	r.start()
}

func TestVMKeepsItsAddressUntilTheNewOneIsFree(t *testing.T) {
	for name, c := range map[string]struct {
		former  netip.Addr
		cause   error
		disturb func(*fixture)
		code    string
	}{
		"daemon restart":    {oldAddress, taken(newAddress), (*fixture).start, metalv1.CodeConflict},
		"host reboot":       {oldAddress, taken(newAddress), (*fixture).reboot, metalv1.CodeConflict},
		"process crash":     {oldAddress, taken(newAddress), func(r *fixture) { r.host.CrashProcess("a") }, metalv1.CodeConflict},
		"no former address": {netip.Addr{}, taken(newAddress), (*fixture).reboot, metalv1.CodeConflict},
		"uplink down":       {oldAddress, network.ErrUplinkDown, (*fixture).start, metalv1.CodeUnavailable},
	} {
		t.Run(name, func(t *testing.T) {
			r := refusedChange(t, c.former, c.cause)
			c.disturb(r)
			r.advance(time.Minute)
			rec := r.get("a")
			s := rec.Status
			if s.State != metalv1.StateRunning || s.Error == nil || s.Error.Code != c.code {
				t.Fatalf("want a running VM with the error %s: %s", c.code, describe(s))
			}
			if max(s.Generation, s.Checkpoint.NetworkGeneration) == rec.Spec.Generation || slices.Contains(s.Addresses, newAddress.String()) {
				t.Errorf("the change is reported as applied: %s, %s", s.Addresses, describe(s))
			}
			attached, _ := r.host.Attached(rec.Spec.Slot)
			if attached.Spec.PublicIPv4 != c.former || attached.Spec.PublicMbps != 5 {
				t.Errorf("want the former address and the new limit: %+v", attached.Spec)
			}

			clear(r.host.ProbeErrors)
			r.advance(2 * vm.AddressRetryInterval)
			r.want(r.get("a"), metalv1.StateRunning)
			attached, _ = r.host.Attached(rec.Spec.Slot)
			if attached.Spec.PublicIPv4 != newAddress {
				t.Errorf("the VM has %s after the new address became free", attached.Spec.PublicIPv4)
			}
		})
	}
}

func TestFormerAddressIsNotTakenFromAnotherOwner(t *testing.T) {
	for name, lose := range map[string]func(*fixture){
		"taken during a reboot": func(r *fixture) {
			r.host.ProbeErrors[oldAddress] = taken(oldAddress)
			r.reboot()
		},
		"released by a stop": func(r *fixture) {
			ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerStopped))
			r.advance(time.Minute)
			r.want(r.get("a"), metalv1.StateStopped)
			ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerRunning))
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := refusedChange(t, oldAddress, taken(newAddress))
			lose(r)
			r.advance(time.Minute)
			rec := r.get("a")
			_, attached := r.host.Attached(rec.Spec.Slot)
			if attached || rec.Status.State != metalv1.StateFailed || rec.Status.Error.Address != newAddress {
				t.Errorf("want no network and a conflict of the new address: %s", describe(rec.Status))
			}
		})
	}
}

func TestRunningVMGetsItsFormerAddressBackWithoutAProbe(t *testing.T) {
	r := refusedChange(t, oldAddress, network.ErrUplinkDown)
	attached, _ := r.host.Attached(r.get("a").Spec.Slot)
	if attached.Probe {
		t.Error("the network could not be repaired while the uplink is down")
	}
}

func TestMigrationIsRefusedUntilTheAddressIsClaimed(t *testing.T) {
	r := refusedChange(t, oldAddress, taken(newAddress))
	err := r.store.Update(t.Context(), func(tx store.Tx) error {
		_, err := vm.LockSource(tx, "a", "migration")
		return err
	})
	if !errors.Is(err, vm.ErrConflict) {
		t.Errorf("error = %v, want a conflict", err)
	}
}
