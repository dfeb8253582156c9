package rollout

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"strings"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

// outage is a machine that counts against maxUnavailable.
type outage struct {
	machine *cloud.Machine
	state   string // completes "the machine is ..."
	// transient is true during an operation that either ends or reports a halt of its own.
	transient bool
}

// outages returns the machines of the whole tenant that are out of service.
func (r *state) outages() []outage {
	list := slices.Clone(r.otherOutages)
	for _, n := range r.nodes {
		switch {
		case n.overridden():
		case n.step.Active():
			list = append(list, outage{n.machine, "being updated", true})
		case n.machine.Spec.Restart.InProgress():
			list = append(list, outage{n.machine, "restarting", true})
		case n.machine.Status.Drain.In(cloudv1.DrainEvicting):
			list = append(list, outage{n.machine, "being drained", true})
		case n.machine.Spec.Restart.Pending() && n.machine.Status.Drain.In(cloudv1.DrainFinished):
			list = append(list, outage{n.machine, "about to restart", true})
		case !n.reachable:
			list = append(list, outage{n.machine, "unreachable", false})
		case !n.healthy:
			list = append(list, outage{n.machine, "not ready", false})
		}
	}
	return list
}

// outagesOutsideRollout returns the machines that have been in service, but are being removed or
// have lost their configuration.
func outagesOutsideRollout(s *cluster.Snapshot) (list []outage) {
	for _, m := range s.Machines {
		switch {
		case s.InRollout(m) || !s.Configured(m):
		case s.Removals.Has(cluster.Slot(m)):
			list = append(list, outage{m, "being removed", m.Status.Drain.In(cloudv1.DrainEvicting)})
		case m.Status.Maintenance:
			list = append(list, outage{m, "in maintenance mode", false})
		case !m.Status.Connected || !m.Status.Ready:
			list = append(list, outage{m, "not ready", false})
		}
	}
	return list
}

// withinLimit reports whether the worker n may be taken out of service in addition to outages, and
// otherwise says why in d. The lowest maxUnavailable among the groups of these workers applies.
func (r *state) withinLimit(d *decision, n *node, outages []outage) bool {
	limit := max(1, r.maxUnavailable[n.group])
	var names, descriptions []string
	transient := false
	for _, o := range outages {
		if o.machine.Name == n.machine.Name || slices.Contains(r.excused, o.machine.Name) {
			continue
		}
		if groupLimit, isWorker := r.maxUnavailable[cluster.GroupOf(o.machine)]; isWorker {
			limit = min(limit, max(1, groupLimit))
		}
		names = append(names, o.machine.Name)
		descriptions = append(descriptions, cluster.Describe(o.machine)+" is "+o.state)
		transient = transient || o.transient
	}
	if len(names) < limit {
		return true
	}
	if d.blocker == "" {
		d.blocker = fmt.Sprintf("the tenant has reached its limit of unavailable machines (%d): %s", limit, cluster.Summarize(descriptions))
		if !transient {
			d.hold = &cluster.Hold{Reason: cloudv1.HaltMachinesUnavailable, Subjects: names, Message: d.blocker}
		}
	}
	return false
}

// excusedMachines returns the machines that overrides exempt from maxUnavailable.
func excusedMachines(s *cluster.Snapshot) []string {
	halt := s.HoldHalt()
	if halt.Reason == cloudv1.HaltMachinesUnavailable && halt.Answer == cloudv1.AnswerOverride {
		return slices.Concat(s.Rollout.Excused, s.Rollout.Hold.Subjects)
	}
	return s.Rollout.Excused
}

// checkHealth evaluates the tenant's health checks. It returns nil if they pass.
func (u *Updater) checkHealth(ctx context.Context, s *cluster.Snapshot) *cluster.Hold {
	checks := s.Tenant.Spec.HealthChecks
	if len(checks) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, nodeTimeout)
	defer cancel()
	client, connectErr := u.Access.Kubernetes(ctx, s, u.Timing.APIProbeTimeout)
	if connectErr == nil {
		defer client.Close()
	}
	hold := &cluster.Hold{Reason: cloudv1.HaltHealthCheckFailed}
	var failures []string
	for _, check := range checks {
		err := connectErr
		if err == nil {
			err = client.Check(ctx, check)
		}
		if err != nil {
			name := strings.TrimPrefix(check.Namespace+"/"+check.Name, "/")
			hold.Subjects = append(hold.Subjects, fmt.Sprint(check))
			failures = append(failures, fmt.Sprintf("%s %s (%v)", check.Kind, name, err))
		}
	}
	if len(failures) == 0 {
		return nil
	}
	hold.Message = "health checks fail: " + cluster.Summarize(failures)
	return hold
}

// overridesChecks reports whether the failure of exactly these health checks has been overridden.
func overridesChecks(s *cluster.Snapshot, failing *cluster.Hold) bool {
	return failing != nil && failing.Same(s.Rollout.Hold) && s.HoldHalt().Answer == cloudv1.AnswerOverride
}

// nextHold returns the hold to store after d. A hold becomes a halt once it has lasted for r.patience.
func (r *state) nextHold(s *cluster.Snapshot, d decision) *cluster.Hold {
	stored := s.Rollout.Hold
	if len(d.start) > 0 {
		return nil
	}
	if d.hold == nil {
		// An override of health checks lasts until a machine starts, which may wait for a snapshot.
		if halt := s.HoldHalt(); halt.Reason == cloudv1.HaltHealthCheckFailed && halt.Answer == cloudv1.AnswerOverride {
			return stored
		}
		return nil
	}
	hold := *d.hold
	hold.Since = r.now.UTC()
	if hold.Same(stored) {
		hold.Since = stored.Since
	}
	hold.Halted = r.now.Sub(hold.Since) >= r.patience
	return &hold
}

// stillExcused returns the excused machines that have not recovered.
func (r *state) stillExcused() (names []string) {
	for _, o := range r.outages() {
		if slices.Contains(r.excused, o.machine.Name) {
			names = append(names, o.machine.Name)
		}
	}
	return names
}

// recordHold stores the hold and the excused machines, unless s already has them.
func (u *Updater) recordHold(ctx context.Context, s *cluster.Snapshot, hold *cluster.Hold, excused []string) error {
	if reflect.DeepEqual(hold, s.Rollout.Hold) && slices.Equal(excused, s.Rollout.Excused) {
		return nil
	}
	err := u.updateSteps(ctx, s.Tenant, func(steps *stepWriter) {
		steps.Rollout.Hold = hold
		steps.Rollout.Excused = excused
	})
	if err != nil {
		return fmt.Errorf("record what the rollout waits for: %w", err)
	}
	return nil
}
