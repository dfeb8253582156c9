package disruption

import (
	"fmt"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
)

// Moves returns the recorded moves of a tenant's control-plane machines.
func Moves(r store.Reader, t *cloud.Tenant) ([]cluster.Move, error) {
	return cluster.MovesRecord.Read(r, t.UID)
}

// SetMoves replaces the recorded moves, for which operations on the control plane wait. Together with
// [MoveBlocker] it acts as a lock, provided that both are called in the transaction that starts a move.
func SetMoves(tx store.Tx, t *cloud.Tenant, moves []cluster.Move) error {
	recorded, err := Moves(tx, t)
	if err != nil || slices.Equal(recorded, moves) {
		return err
	}
	return cluster.MovesRecord.Write(tx, t.UID, moves)
}

// awaitedMove returns a blocker if op on m has to wait for a move. A machine's removal does not wait for
// its own, which may be stuck on a lost host.
func awaitedMove(s *cluster.Snapshot, m *cloud.Machine, op Operation) string {
	if !cluster.IsControlPlane(m) || s.Tenant.Deleting() {
		return ""
	}
	for _, move := range memberMoves(s) {
		if op != Remove || !isMoveOf(move, m) {
			return describeMove(move)
		}
	}
	return ""
}

// memberMoves omits the moves of machines that have left etcd and are about to be destroyed. Such a move
// would otherwise block the apply that ends it, because that apply also creates the replacement.
func memberMoves(s *cluster.Snapshot) []cluster.Move {
	return cluster.Filter(s.Moves, func(move cluster.Move) bool {
		m := cluster.Find(s.Machines, func(m *cloud.Machine) bool { return isMoveOf(move, m) })
		return m == nil || !s.Removals.Destroyable(cluster.Slot(m))
	})
}

func isMoveOf(move cluster.Move, m *cloud.Machine) bool {
	a, err := cloudv1.ParseMachineAddress(m.Spec.ManagementAddress)
	return err == nil && a.Host == move.Address
}

func describeMove(move cluster.Move) string {
	return fmt.Sprintf(`control-plane VM %s is moving to another host; see "freehold describe migration %s"`, move.VM, move.Migration)
}
