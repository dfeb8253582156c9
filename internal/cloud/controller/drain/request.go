package drain

import (
	"context"
	"errors"
	"fmt"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
)

// handover is how long a finished drain still keeps other control-plane machines from draining. It
// gives the operation that requested the drain time to start.
const handover = 15 * time.Second

// ErrDraining means that an operation is waiting for a drain.
var ErrDraining = errors.New("draining")

// Applies reports whether m is drained before it is disrupted.
func Applies(s *cluster.Snapshot, m *cloud.Machine) bool { return exemption(s, m) == "" }

// Pending reports whether a disruption of m still has to wait for a drain.
func Pending(s *cluster.Snapshot, m *cloud.Machine) bool {
	return Applies(s, m) && !m.Status.Drain.In(cloudv1.DrainFinished)
}

// exemption returns why draining m is unwanted or pointless, or "".
func exemption(s *cluster.Snapshot, m *cloud.Machine) string {
	switch {
	case s.Tenant.Spec.Drain.Disabled:
		return "draining is disabled"
	case s.Tenant.Deleting() || cluster.Forced(m):
		return "the machine is being deleted"
	case !s.Bootstrap.Done || m.Status.Role == "" || cluster.NodeName(m) == "":
		return "the machine has not joined a cluster"
	case len(s.Machines) == 1:
		return "the cluster has no other machine"
	}
	return ""
}

// Begin requests a drain of m, unless one is under way or finished. The caller must store m, along
// with the operation that needs the drain.
func Begin(m *cloud.Machine, now time.Time) {
	if d := m.Status.Drain; d == nil || d.In(cloudv1.DrainUncordoning) {
		m.Status.Drain = &cloudv1.Drain{Phase: cloudv1.DrainEvicting, Node: cluster.NodeName(m), StartedAt: now.UTC().Truncate(time.Second)}
	}
}

// Recheck requests that the Node of m be uncordoned if a drain has left it cordoned. That happens
// when an etcd snapshot taken during a drain is restored. It reports whether the caller must store
// m.
func Recheck(m *cloud.Machine, now time.Time) bool {
	if m.Status.Drain != nil || m.Status.Role == "" || cluster.NodeName(m) == "" {
		return false
	}
	Begin(m, now)
	m.Status.Drain.Phase = cloudv1.DrainUncordoning
	return true
}

// Describe says what the drain of m is waiting for.
func Describe(m *cloud.Machine) string {
	if d := m.Status.Drain; d.In(cloudv1.DrainEvicting) && d.Message != "" {
		return d.Message
	}
	return "cordoning the Node"
}

// Await requests a drain of m for its restart or removal, if [Pending] holds. It returns nil once
// the operation may proceed, and otherwise an error that says what it is waiting for.
func Await(ctx context.Context, db store.Store, s *cluster.Snapshot, m *cloud.Machine) error {
	if !Pending(s, m) {
		return nil
	}
	if !m.Status.Drain.In(cloudv1.DrainEvicting) {
		err := cluster.Update(ctx, db, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
			fresh := current.Machine(m.Name)
			if fresh == nil {
				return store.ErrConflict
			}
			if blocker := Blocker(current, fresh, time.Now()); blocker != "" {
				return fmt.Errorf("%w: %s", ErrDraining, blocker)
			}
			if err := current.CheckLimit(fresh); err != nil {
				return err
			}
			Begin(fresh, time.Now())
			return cloud.Machines.Update(tx, fresh)
		})
		if err != nil {
			return err
		}
	}
	return fmt.Errorf("%w: %s", ErrDraining, Describe(m))
}

// Blocker returns why m must not begin to drain, or "". Control-plane machines drain one at a time.
// A finished drain blocks the others only for the handover period, because its operation may itself
// be waiting for an operation on m.
func Blocker(s *cluster.Snapshot, m *cloud.Machine, now time.Time) string {
	if !cluster.IsControlPlane(m) {
		return ""
	}
	for _, other := range s.ControlPlane() {
		if other.Name == m.Name {
			continue
		}
		d := other.Status.Drain
		justFinished := d.In(cloudv1.DrainFinished) && now.Sub(*d.FinishedAt) < handover
		if d.In(cloudv1.DrainEvicting) || justFinished {
			return cluster.Describe(other) + " goes first"
		}
	}
	return ""
}

// needed reports whether an operation on m is under way, or is waiting to start.
func needed(s *cluster.Snapshot, m *cloud.Machine) bool {
	if cloud.KeepsCluster(s.Tenant) {
		return false
	}
	removal := s.Removals.Of(cluster.Slot(m))
	step := s.Rollout.StepOf(m.Name)
	updating := step.Active() && s.InRollout(m)
	updateStarted := updating && !step.Draining
	removalStarted := removal != nil && removal.InProgress()
	if m.Spec.Restart.InProgress() || removalStarted || updateStarted {
		return true
	}
	// Keep a finished drain while a failed update has left the API down. The Node cannot be uncordoned
	// anyway, and the change that repairs the machine could not drain it again.
	updateFailed := step != nil && !step.Active() && s.InRollout(m)
	if updateFailed && m.Status.Drain.In(cloudv1.DrainFinished) && !s.Tenant.Status.APIReady {
		return true
	}
	restartRequested := m.Spec.Restart.Pending() && !m.Deleting()
	return !s.Paused() && (restartRequested || removal != nil || updating)
}
