package controller_test

import (
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/vm"
)

func TestCommittedRestoreRestartsTheGuest(t *testing.T) {
	for _, hung := range []bool{false, true} {
		r := withVolumes(t)
		if hung {
			r.host.Hang("a")
		}
		launches := 0
		r.host.OnLaunch = func(string, vm.Machine) { launches++ }
		r.transact(func(tx store.Tx) error {
			record := ok[*vm.Record](r)(vm.Get(tx, "a"))
			record.Spec.Restore.State = metalv1.RestoreCommitted
			return vm.Records.Update(tx, record)
		})
		r.start()
		r.settle()
		r.want(r.get("a"), metalv1.StateRunning)
		if state := r.get("a").Spec.Restore.State; state != metalv1.RestoreCompleted || launches != 1 {
			t.Errorf("hung=%t: the restore is %s after %d launches", hung, state, launches)
		}
	}
}
