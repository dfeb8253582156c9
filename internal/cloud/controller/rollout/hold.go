package rollout

import (
	"context"
	"fmt"
	"reflect"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

// outages returns the machines of the whole tenant that are out of service.
func (r *state) outages() []cluster.Outage {
	list := slices.Clone(r.otherOutages)
	for _, n := range r.nodes {
		switch operation := cluster.OperationOutage(n.machine, n.step); {
		case n.overridden():
		case operation != nil:
			list = append(list, *operation)
		case !n.reachable:
			list = append(list, cluster.Outage{Machine: n.machine, State: "unreachable", Cause: cluster.OutageFault})
		case !n.healthy:
			list = append(list, cluster.Outage{Machine: n.machine, State: "not ready", Cause: cluster.OutageFault})
		}
	}
	return list
}

// outagesOutsideRollout returns the machines that have been in service, but are being removed or
// have lost their configuration.
func outagesOutsideRollout(s *cluster.Snapshot) (list []cluster.Outage) {
	for _, m := range s.Machines {
		if o := s.OutageOf(m); o != nil && !s.InRollout(m) {
			list = append(list, *o)
		}
	}
	return list
}

// withinLimit reports whether the worker n may be taken out of service in addition to outages, and
// otherwise says why in d.
func (r *state) withinLimit(d *decision, n *node, outages []cluster.Outage) bool {
	counted := cluster.Filter(outages, func(o cluster.Outage) bool {
		// Other machines may be cut off for the same reason as n, and must not prevent its repair. A failed
		// step need not count, because it stops the rollout anyway.
		excused := (n.cutOff() && !o.FollowsOperation(nil)) || slices.Contains(r.excused, o.Machine.Name)
		return o.Cause != cluster.OutageFault || !excused
	})
	err := r.maxUnavailable.Exceeded(n.machine, n.draining(), counted)
	if err != nil && d.blocker == "" {
		d.blocker = err.Error()
		if !err.Transient() {
			d.hold = &cluster.Hold{Reason: cloudv1.HaltMachinesUnavailable, Subjects: err.Machines(), Message: d.blocker}
		}
	}
	return err == nil
}

// excusedMachines returns the machines that overrides exempt from maxUnavailable.
func excusedMachines(s *cluster.Snapshot) []string {
	halt := s.HoldHalt()
	if halt.Reason == cloudv1.HaltMachinesUnavailable && halt.Response == cloudv1.ResponseOverride {
		return slices.Concat(s.Rollout.Excused, s.Rollout.Hold.Subjects)
	}
	return s.Rollout.Excused
}

// overridesChecks reports whether the failure of exactly these health checks has been overridden.
func overridesChecks(s *cluster.Snapshot, failing *cluster.Hold) bool {
	return failing != nil && failing.Same(s.Rollout.Hold) && s.HoldHalt().Response == cloudv1.ResponseOverride
}

// nextHold returns the hold to store after d.
func (r *state) nextHold(s *cluster.Snapshot, d decision) *cluster.Hold {
	stored := s.Rollout.Hold
	if len(d.start) > 0 {
		return nil
	}
	if d.hold == nil {
		// An override of health checks lasts until a machine starts, which may wait for a snapshot.
		if halt := s.HoldHalt(); halt.Reason == cloudv1.HaltHealthCheckFailed && halt.Response == cloudv1.ResponseOverride {
			return stored
		}
		return nil
	}
	return d.hold.Continue(stored, r.now, r.patience)
}

// stillExcused returns the excused machines that have not recovered.
func (r *state) stillExcused() (names []string) {
	for _, o := range r.outages() {
		if slices.Contains(r.excused, o.Machine.Name) {
			names = append(names, o.Machine.Name)
		}
	}
	return names
}

// recordHold stores the hold, the excused machines and the released addresses, unless s already has them.
func (u *Updater) recordHold(ctx context.Context, s *cluster.Snapshot, hold *cluster.Hold, excused, released []string) error {
	if reflect.DeepEqual(hold, s.Rollout.Hold) && slices.Equal(excused, s.Rollout.Excused) && slices.Equal(released, s.Rollout.Released) {
		return nil
	}
	err := u.updateSteps(ctx, s.Tenant, func(steps *stepWriter) {
		steps.Rollout.Hold = hold
		steps.Rollout.Excused = excused
		steps.Rollout.Released = released
	})
	if err != nil {
		return fmt.Errorf("record what the rollout waits for: %w", err)
	}
	return nil
}

// clearHold removes the hold and the overrides of a rollout that has ended.
func (u *Updater) clearHold(ctx context.Context, s *cluster.Snapshot) error {
	return u.recordHold(ctx, s, nil, nil, nil)
}
