package failover_test

import (
	"context"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/uefivars"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/bubble"
)

func (h *host) SaveVariables(_ context.Context, _, _ string, read func() ([]byte, error)) error {
	data, err := read()
	if err != nil {
		return err
	}
	defer h.lock()()
	if h.fault == nil {
		h.pool.variables = data
	}
	return h.fault
}

func (h *host) LoadVariables(context.Context, string, string) ([]byte, error) {
	defer h.lock()()
	return h.pool.variables, h.fault
}

func (h *host) PermitSaver(string, string) error {
	h.permitted = true
	return nil
}

func (h *host) RevokeSaver(string) error {
	h.permitted = false
	return nil
}

// runUEFIVM is like runVM, for a VM without a TPM whose variables are "first".
func (h *host) runUEFIVM() {
	h.after(func() { h.state.Live.FirmwareVars = []byte("first") }, 0)
	h.runVM()
	h.edit(func(r *vm.Record) {
		r.Status.Checkpoint.Hardware = &vm.Hardware{UUID: "uuid", Firmware: vm.Firmware{Type: metalv1.FirmwareUEFI, CodeBytes: 1 << 20, VarsBytes: 1 << 19}}
	})
}

// saveAsSaver writes to the pool without metald.
func (h *host) saveAsSaver(variables, migration string) {
	data, err := uefivars.Copy{Variables: []byte(variables), Migration: migration}.Encode()
	h.must(err)
	h.after(func() { h.pool.variables = data }, 0)
}

func TestRecoveryUsesTheLatestVariables(t *testing.T) {
	for want, change := range map[string]func(*host){
		"from the saver": func(h *host) { h.saveAsSaver("from the saver", "") },
		"rolled back": func(h *host) {
			h.saveAsSaver("from the saver", "")
			h.after(func() { h.state.Live.FirmwareVars = []byte("rolled back") }, 2*time.Second)
		},
		"first": func(h *host) { h.after(func() { h.pool.variables = []byte("damaged") }, 0) },
	} {
		t.Run(want, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				h := newHost(t, &pool{})
				h.runUEFIVM()
				change(h)
				if got := h.savedState(); got != want {
					t.Errorf("another host recovers %q", got)
				}
			})
		})
	}
}

func TestSourceReclaimsTheVariablesOfAnAbortedMigration(t *testing.T) {
	for savedBy, want := range map[string]string{"": "first", "earlier": "first", "m": "saved"} {
		bubble.Test(t, func(t *testing.T) {
			h := newHost(t, &pool{})
			h.runUEFIVM()
			h.migrate("m", metalv1.RoleSource, vm.HoldKilled)
			h.saveAsSaver("saved", savedBy)
			h.must(h.ReclaimState(t.Context(), "a"))
			if got := h.LiveStateVersion("a"); got != want {
				t.Errorf("after a save in migration %q, the source has %q, want %q", savedBy, got, want)
			}
		})
	}
}

func TestOnlyTheHostOfTheGuestHasAPermit(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		h := newHost(t, &pool{})
		h.runUEFIVM()
		check := func(r *vm.Record, want bool, when string) {
			h.permitted = !want
			h.must(h.UpdatePermit(t.Context(), r))
			if h.permitted != want {
				t.Errorf("%s: permitted = %t", when, h.permitted)
			}
		}
		r := h.get()
		for hold, want := range map[vm.Hold]bool{
			vm.HoldNone: true, vm.HoldSending: true, vm.HoldStopped: true,
			vm.HoldSent: false, vm.HoldKilled: false, vm.HoldIdle: false, vm.HoldPaused: false, vm.HoldIncoming: false,
		} {
			r.Spec.Lock = &vm.Lock{Hold: hold}
			check(r, want, "hold "+string(hold))
		}
		r.Spec.Lock.Hold = vm.HoldStopped
		r.Status.Checkpoint.HoldApplied = true
		check(r, false, "after the shutdown")
		r.Spec.Lock = nil
		r.Spec.Discarded = true
		check(r, false, "as a stale copy")
	})
}
