package rollout

import (
	"context"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/controller/drain"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/retry"
	"freehold.dev/freehold/internal/kernel/store"
)

// ForgetSlot drops the step, if any, of a slot whose machine has been released.
func ForgetSlot(tx store.Tx, uid, slot string) error {
	return cluster.RolloutRecord.Update(tx, uid, func(r *cluster.Rollout) {
		r.Steps = slices.DeleteFunc(r.Steps, func(s cluster.Step) bool { return s.Slot == slot })
	})
}

// record stores a decision before any machine is contacted, so that it survives a crash. It returns
// the nodes of d.start that acquired the disruption lock.
func (u *Updater) record(ctx context.Context, s *cluster.Snapshot, r *state, d decision) (started []*node, err error) {
	finished := cluster.Filter(r.nodes, func(n *node) bool {
		staleStage := n.step == nil && n.machine.Status.Stage == cloudv1.StageUpdating && !slices.Contains(d.start, n)
		return staleStage || slices.Contains(d.done, n)
	})
	if len(finished)+len(d.failed)+len(d.start) == 0 {
		return nil, nil
	}
	err = u.updateSteps(ctx, s.Tenant, func(steps *stepWriter) {
		for _, n := range finished {
			steps.finish(n)
		}
		for n, cause := range d.failed {
			steps.fail(n, cause, n.draining())
		}
		started = nil
		if steps.Inputs() != s.Inputs() {
			// The inputs have changed since the decision, so start nothing. The change may have been
			// reverted, and the machines may already have been reported as Ready.
			return
		}
		for _, n := range d.start {
			if steps.start(n, r.now) {
				started = append(started, n)
			}
		}
	})
	return started, err
}

// stepWriter edits a tenant's steps, and the stages of their machines, within one transaction.
type stepWriter struct {
	*cluster.Snapshot
	retry    time.Duration
	modified []*cloud.Machine
}

func (u *Updater) updateSteps(ctx context.Context, t *cloud.Tenant, f func(*stepWriter)) error {
	return cluster.Update(ctx, u.Store, t, func(tx store.Tx, current *cluster.Snapshot) error {
		w := &stepWriter{Snapshot: current, retry: u.Timing.ChangeRetry}
		f(w)
		for _, m := range w.modified {
			if err := cloud.Machines.Update(tx, m); err != nil {
				return err
			}
		}
		return cluster.RolloutRecord.Write(tx, t.UID, current.Rollout)
	})
}

// status returns the status of n for editing. Edits are discarded if n is being removed.
func (w *stepWriter) status(n *node) *cloudv1.MachineStatus {
	m := w.Machine(n.machine.Name)
	if m == nil || !w.Retained(m) {
		return &cloudv1.MachineStatus{}
	}
	w.modified = append(w.modified, m)
	return &m.Status
}

// start records a step for n's next change. It returns false if the change is now blocked.
func (w *stepWriter) start(n *node, now time.Time) bool {
	m := w.Machine(n.machine.Name)
	if m == nil || !w.InRollout(m) || disruption.Blocker(w.Snapshot, m, disruption.Update) != "" {
		return false
	}
	// A restart may have begun since the decision. The decision has allowed for the faults.
	if (n.healthy || n.cutOff()) && w.CheckOperations(m) != nil {
		return false
	}
	step := cluster.Step{Slot: n.slot, Machine: m.Name, Kind: n.needs.kind, Target: n.needs.target, Since: now.UTC(), BootID: n.bootID, Serving: n.serving}
	step.AwaitsNode = n.needs.isUpgrade() || n.awaitsNode()
	step.Draining = n.drains
	if step.Draining {
		drain.Begin(m, now)
		w.modified = append(w.modified, m)
		if n.draining() {
			step.Since = n.step.Since // Keep the step unchanged while it waits.
		}
	}
	if old := w.Rollout.StepOf(m.Name); old == nil {
		w.Rollout.Steps = append(w.Rollout.Steps, step)
	} else {
		if old.Kind == step.Kind && old.Target == step.Target {
			step.Failures = old.Failures
		}
		step.Serving = step.Serving || old.Serving // The new change need not be a repair.
		step.Repair = old.Repair || old.Error != ""
		step.Settle = old.Settle // The replaced change may not have shown its effect yet.
		*old = step
	}
	if n.needs.isUpgrade() && !n.drains {
		w.Rollout.Upgrade.InProgress = true
		s := w.status(n)
		s.Stage = cloudv1.StageUpdating
		s.Ready = false
		s.LastError = ""
		if talos.Older(s.RequestedTalos, n.desired.TalosVersion) {
			s.RequestedTalos = n.desired.TalosVersion // Reverting the spec then requests a downgrade.
		}
	}
	return true
}

func (w *stepWriter) finish(n *node) {
	w.Rollout.Steps = slices.DeleteFunc(w.Rollout.Steps, func(s cluster.Step) bool { return s.Machine == n.machine.Name })
	s := w.status(n)
	if s.Stage == cloudv1.StageUpdating {
		s.Stage = cloudv1.StageConfiguring
		s.Ready = n.healthy
		s.LastError = ""
	}
	if n.healthy && s.Stage == cloudv1.StageConfiguring {
		s.Stage = cloudv1.StageReady
	}
}

// fail records the failure of n's step. It schedules another attempt only if this one was harmless,
// which means that it neither changed the machine nor completed a drain.
func (w *stepWriter) fail(n *node, cause string, harmless bool) {
	step := w.Rollout.StepOf(n.machine.Name)
	if step == nil {
		return
	}
	step.Applied = !n.needs.matches(step)
	if step.Log != "" && !step.Applied {
		cause += "; it logged: " + step.Log
	}
	step.Error = cause
	step.Failures++
	if harmless {
		step.RetryAt = time.Now().UTC().Add(retry.Delay(step.Failures, w.retry, maxRetryDelay))
	}
	if s := w.status(n); s.Stage == cloudv1.StageUpdating {
		s.LastError = cause
	}
}
