package cluster

import (
	"fmt"
	"math"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
)

// resetGrace is how long a machine counts as out of service after it has disconnected for its reset.
// It has left the tenant for good, and may never be seen again, for example if its address changes.
const resetGrace = time.Minute

// OutageCause classifies an [Outage].
type OutageCause int

// The causes of outages.
const (
	// OutageDrain means that an operation is draining the machine, and has not stopped it yet.
	OutageDrain OutageCause = iota
	// OutageOperation means that an operation has stopped the machine. It ends, or reports why it cannot.
	OutageOperation
	// OutageFault may never end by itself.
	OutageFault
)

// Outage is a machine that counts against maxUnavailable.
type Outage struct {
	Machine *cloud.Machine
	State   string // completes "the machine is ..."
	Cause   OutageCause
}

// FollowsOperation reports whether an operation causes o, or has failed and left it behind. step is that
// of its machine, or nil.
func (o Outage) FollowsOperation(step *Step) bool {
	restart := o.Machine.Spec.Restart
	restartFailed := restart != nil && restart.StartedAt != nil && restart.FailedAt != nil
	unreadySince := Condition(o.Machine.Status.Conditions, meta.ConditionReady).LastTransitionTime
	neverRecovered := restartFailed && !unreadySince.After(*restart.FailedAt)
	return o.Cause != OutageFault || step != nil || neverRecovered
}

// OperationOutage returns the outage that a restart or a step of a rollout, which may be nil, causes
// on m. It returns nil if there is none.
func OperationOutage(m *cloud.Machine, step *Step) *Outage {
	switch {
	case m.Spec.Restart.InProgress():
		return &Outage{m, "restarting", OutageOperation}
	case step.Active() && !step.Draining:
		return &Outage{m, "being updated", OutageOperation}
	case step.Active() || m.Status.Drain.In(cloudv1.DrainEvicting):
		return &Outage{m, "being drained", OutageDrain}
	case m.Spec.Restart.Pending() && m.Status.Drain.In(cloudv1.DrainFinished):
		return &Outage{m, "about to restart", OutageDrain}
	}
	return nil
}

// OutageOf returns why m is out of service, or nil if it is in service, never was, or has been wiped.
func (s *Snapshot) OutageOf(m *cloud.Machine) *Outage {
	removal := s.Removals.Of(Slot(m))
	var step *Step
	if s.InRollout(m) {
		step = s.Rollout.StepOf(m.Name)
	}
	destroyable := s.Removals.Destroyable(Slot(m))
	switch {
	case !s.Configured(m):
		return nil
	case destroyable && Provisioned(m) && m.Status.Connected && !Forced(m):
		if s.Apply.Failures > 0 {
			state := fmt.Sprintf(`drained, but the apply that destroys it has failed (fix the cause and run "freehold retry %s")`, s.Tenant.Name)
			return &Outage{m, state, OutageFault}
		}
		// An instance is not reset, so it has its data until an apply destroys it. The control plane
		// must not wait for that, as it would for OutageOperation, because the apply waits for its update.
		return &Outage{m, "about to be destroyed", OutageDrain}
	case destroyable:
		return nil
	case s.Departed(m):
		return &Outage{m, "unreachable", OutageFault}
	case removal != nil && removal.Committed && Disconnected(m) && time.Since(*m.Status.DisconnectedAt) >= resetGrace:
		return nil
	case removal != nil && removal.InProgress():
		return &Outage{m, "being removed", OutageOperation}
	case removal != nil && m.Status.Drain.In(cloudv1.DrainFinished) && m.Status.Connected:
		return &Outage{m, "about to be removed", OutageDrain}
	}
	switch operation := OperationOutage(m, step); {
	case operation != nil:
		return operation
	case !m.Status.Connected:
		return &Outage{m, "unreachable", OutageFault}
	case m.Status.Maintenance:
		return &Outage{m, "in maintenance mode", OutageFault}
	case !m.Status.Ready && m.Status.Stage != cloudv1.StageRemoving: // That stage hides the machine's health.
		return &Outage{m, "not ready", OutageFault}
	}
	return nil
}

// Limits holds the maxUnavailable of each worker group, by name. Zero means 1.
type Limits map[string]int

// Limits returns the limits of the tenant's worker groups.
func (s *Snapshot) Limits() Limits {
	limits := Limits{}
	for _, g := range s.Groups {
		if cloud.GroupRole(g) == cloudv1.RoleWorker {
			limits[GroupName(g)] = g.Spec.MaxUnavailable
		}
	}
	return limits
}

// LimitError means that a machine must stay in service because of the outages of others.
type LimitError struct {
	Limit   int
	Outages []Outage
}

func (e *LimitError) Error() string {
	var descriptions []string
	for _, o := range e.Outages {
		descriptions = append(descriptions, Describe(o.Machine)+" is "+o.State)
	}
	return fmt.Sprintf("the tenant has reached its limit of unavailable machines (%d): %s", e.Limit, Summarize(descriptions))
}

// Transient reports whether an operation in progress causes one of the outages.
func (e *LimitError) Transient() bool {
	return slices.ContainsFunc(e.Outages, func(o Outage) bool { return o.Cause != OutageFault })
}

// Machines returns the names of the machines that are out of service.
func (e *LimitError) Machines() (names []string) {
	for _, o := range e.Outages {
		names = append(names, o.Machine.Name)
	}
	return names
}

// Exceeded returns nil if m may be taken out of service in addition to the other machines in outages.
// The lowest limit among the workers involved applies.
//
// Once the drain of m has begun, other drains do not count, because they may be waiting for m. A
// control-plane machine waits only for operations: the quorum rule covers the failures that matter to it.
func (l Limits) Exceeded(m *cloud.Machine, drainBegun bool, outages []Outage) *LimitError {
	outages = Filter(outages, func(o Outage) bool {
		switch {
		case o.Machine.Name == m.Name:
			return false
		case IsControlPlane(m):
			return o.Cause == OutageOperation
		}
		return o.Cause != OutageDrain || !drainBegun
	})
	limit := l.of(m)
	for _, o := range outages {
		limit = min(limit, l.of(o.Machine))
	}
	if len(outages) < limit {
		return nil
	}
	return &LimitError{limit, outages}
}

func (l Limits) of(m *cloud.Machine) int {
	if IsControlPlane(m) {
		return math.MaxInt
	}
	return max(1, l[GroupOf(m)])
}

// CheckLimit returns a [*LimitError] if maxUnavailable keeps a restart or a removal from draining or
// stopping m. It acts as a lock if it is called in the transaction that records that action.
func (s *Snapshot) CheckLimit(m *cloud.Machine) error {
	excused := s.LimitHalt(m).Response == cloudv1.ResponseOverride
	if err := s.exceeded(m, func(o Outage) bool { return !excused || !lasting(o) }); err != nil {
		return err
	}
	return nil
}

// CheckOperations is like [Snapshot.CheckLimit], but ignores faults.
func (s *Snapshot) CheckOperations(m *cloud.Machine) error {
	if err := s.exceeded(m, func(o Outage) bool { return o.Cause != OutageFault }); err != nil {
		return err
	}
	return nil
}

// inCluster reports whether m has joined a cluster that is to keep running, and was not declared lost.
func (s *Snapshot) inCluster(m *cloud.Machine) bool {
	return s.Bootstrap.Done && s.Configured(m) && !s.Tenant.Deleting() && !Forced(m)
}

// freeToStop reports whether stopping m costs nothing and may be a repair, because it is already out
// of service or its cluster is not running.
func (s *Snapshot) freeToStop(m *cloud.Machine) bool {
	own := s.OutageOf(m)
	alreadyDown := own != nil && own.Cause != OutageDrain
	// These stages hide the machine's health. After a failed upgrade, it may be working.
	healthHidden := m.Status.Stage == cloudv1.StageRemoving || m.Status.Stage == cloudv1.StageUpdating
	unhealthy := !m.Status.Connected || (!m.Status.Ready && !healthHidden)
	mayRepairAPI := IsControlPlane(m) && !s.Tenant.Status.APIReady
	return alreadyDown || unhealthy || !s.inCluster(m) || mayRepairAPI
}

// mayServeCutOff reports whether m is a running worker that Kubernetes does not hear from. Its pods may
// still serve, so it waits for the outages that operations have caused. It may share any other fault.
func (s *Snapshot) mayServeCutOff(m *cloud.Machine) bool {
	own := s.OutageOf(m)
	running := m.Status.Connected && !m.Status.Maintenance && (own == nil || own.Cause != OutageOperation)
	return m.Status.NodeUnreachable && running && !IsControlPlane(m) && s.inCluster(m)
}

// exceeded applies the limit to the outages that count.
func (s *Snapshot) exceeded(m *cloud.Machine, counts func(Outage) bool) *LimitError {
	cutOff := s.mayServeCutOff(m)
	if s.freeToStop(m) && !cutOff {
		return nil
	}
	var outages []Outage
	for _, other := range s.Machines {
		o := s.OutageOf(other)
		if o == nil || !counts(*o) {
			continue
		}
		if !cutOff || o.FollowsOperation(s.Rollout.StepOf(other.Name)) {
			outages = append(outages, *o)
		}
	}
	return s.Limits().Exceeded(m, s.OutageOf(m) != nil, outages)
}

// lasting reports whether o is a fault that has outlasted the prober's grace periods.
func lasting(o Outage) bool {
	status := o.Machine.Status
	explained := status.LastError != "" || status.Maintenance || Disconnected(o.Machine) || status.Stage == cloudv1.StageRemoving
	return o.Cause == OutageFault && !status.Ready && explained
}

// LimitHalt returns the halt of a restart or removal of m for which lasting faults leave no room, or
// the zero value.
func (s *Snapshot) LimitHalt(m *cloud.Machine) cloudv1.Halt {
	verb, occurrence := s.waitingRequest(m)
	if verb == "" {
		return cloudv1.Halt{}
	}
	err := s.exceeded(m, lasting)
	if err == nil {
		return cloudv1.Halt{}
	}
	h := s.newHalt(cloudv1.HaltMachinesUnavailable, m.Name, occurrence, err.Machines())
	h.Message = fmt.Sprintf("cannot %s %s: %v; %s", verb, Describe(m), err, unavailableRemedy) + restartExpiry(m)
	h.Override = verb + " this machine without counting the others"
	return h
}
