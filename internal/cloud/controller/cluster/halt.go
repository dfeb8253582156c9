package cluster

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
)

const unavailableRemedy = `recover them, or if one is permanently lost, run "freehold delete machine ID --force"`

// Halts returns the operations that have stopped, with the responses that users have given.
func (s *Snapshot) Halts() (halts []cloudv1.Halt) {
	if s.Tenant.Deleting() {
		return nil
	}
	add := func(h cloudv1.Halt) {
		if h.ID != "" {
			halts = append(halts, h)
		}
	}
	for _, m := range s.Machines {
		add(s.StepHalt(m))
		add(s.DrainHalt(m))
		add(s.LimitHalt(m))
		add(s.HealthHalt(m))
	}
	add(s.HoldHalt())
	return halts
}

// DrainHalt returns the halt of the drain of m, or the zero value.
func (s *Snapshot) DrainHalt(m *cloud.Machine) cloudv1.Halt {
	d := m.Status.Drain
	if !d.In(cloudv1.DrainEvicting) || d.Blocked == "" {
		return cloudv1.Halt{}
	}
	h := s.newHalt(d.Blocked, m.Name, d.StartedAt.UnixNano())
	remedy := "make the pods evictable"
	if d.Blocked == cloudv1.HaltAPIUnreachable {
		remedy = "restore the server's access to the Kubernetes API"
	}
	h.Message = fmt.Sprintf("cannot drain %s: %s; %s, and the drain continues", Describe(m), d.Message, remedy) + restartExpiry(m)
	h.Override = "stop the machine's pods regardless of their disruption budgets"
	return h
}

// restartExpiry returns the end of the message of a halt that may hold up a restart of m, or "".
func restartExpiry(m *cloud.Machine) string {
	if !m.Spec.Restart.Pending() {
		return ""
	}
	return "; the restart expires at " + m.Spec.Restart.RequestedAt.Add(cloud.RestartQueueTimeout).Format(time.RFC3339)
}

// StepHalt returns the halt of the failed update of m, or the zero value.
func (s *Snapshot) StepHalt(m *cloud.Machine) cloudv1.Halt {
	step := s.Rollout.StepOf(m.Name)
	if step == nil || step.Error == "" || !s.InRollout(m) {
		return cloudv1.Halt{}
	}
	h := s.newHalt(cloudv1.HaltUpdateFailed, m.Name, step.Since.UnixNano(), step.Failures)
	remedy := fmt.Sprintf(`fix the cause and run "freehold retry %s", or revert the change`, s.Tenant.Name)
	switch {
	case step.Applied:
		remedy = "repair the machine, or correct or revert the change"
	case !step.RetryAt.IsZero():
		remedy = "it is retried with backoff; " + remedy
	}
	h.Message = fmt.Sprintf("failed to update %s: %s; %s", Describe(m), step.Error, remedy)
	h.Override = "leave this machine as it is and update the others"
	return h
}

// waitingRequest returns the verb of the restart or removal of m that has yet to begin, and a text that
// distinguishes it from earlier ones. Both are empty if there is none.
func (s *Snapshot) waitingRequest(m *cloud.Machine) (verb, occurrence string) {
	switch removal := s.Removals.Of(Slot(m)); {
	case removal != nil && !removal.InProgress():
		return "remove", fmt.Sprint(removal.Since.UnixNano())
	case removal == nil && m.Spec.Restart.Pending():
		return "restart", m.Spec.Restart.ID
	}
	return "", ""
}

// GatedRequest identifies the restart or removal of m that needs the health checks to pass, or returns "".
// Once the drain has begun, the checks no longer apply, because the drain itself may make them fail.
func (s *Snapshot) GatedRequest(m *cloud.Machine) string {
	verb, occurrence := s.waitingRequest(m)
	hasChecks := len(s.HealthChecksFor(m)) > 0 || len(s.APIServerPeers(m)) > 0
	if verb == "" || !hasChecks || s.OutageOf(m) != nil {
		return ""
	}
	return m.Name + "/" + occurrence
}

// HealthChecksFor returns those of spec.healthChecks that apply to a restart or removal of m.
func (s *Snapshot) HealthChecksFor(m *cloud.Machine) []cloudv1.HealthCheck {
	if s.freeToStop(m) {
		return nil
	}
	return s.Tenant.Spec.HealthChecks
}

// APIServerPeers returns the machines whose API servers are expected to serve while m is stopped: the
// other ready control-plane machines or, if none is ready, all the others.
func (s *Snapshot) APIServerPeers(m *cloud.Machine) []*cloud.Machine {
	if !IsControlPlane(m) || !s.inCluster(m) {
		return nil
	}
	peers := Filter(s.ControlPlane(), func(peer *cloud.Machine) bool { return peer.Name != m.Name && s.Retained(peer) && s.Configured(peer) })
	ready := Filter(peers, func(peer *cloud.Machine) bool { return peer.Status.Connected && peer.Status.Ready })
	if len(ready) == 0 {
		return peers
	}
	return ready
}

// HealthHalt returns the halt of a restart or removal of m whose health checks fail, or the zero value.
func (s *Snapshot) HealthHalt(m *cloud.Machine) cloudv1.Halt {
	request := s.GatedRequest(m)
	hold := s.HealthHolds[request]
	if hold == nil || !hold.Halted {
		return cloudv1.Halt{}
	}
	verb, _ := s.waitingRequest(m)
	h := s.newHalt(hold.Reason, request, hold.Subjects, hold.Since.UnixNano())
	h.Message = fmt.Sprintf("cannot %s %s: %s; it continues once they pass", verb, Describe(m), hold.Message) + restartExpiry(m)
	h.Override = verb + " this machine regardless"
	return h
}

// HoldHalt returns the halt of a rollout that is unable to start its next machine, or
// the zero value.
func (s *Snapshot) HoldHalt() cloudv1.Halt {
	hold := s.Rollout.Hold
	if hold == nil || !hold.Halted {
		return cloudv1.Halt{}
	}
	h := s.newHalt(hold.Reason, hold.Subjects, hold.Since.UnixNano())
	h.Message = hold.Message
	switch hold.Reason {
	case cloudv1.HaltHealthCheckFailed:
		h.Message += "; the rollout continues once they pass"
		h.Override = "update the next machine regardless"
	case cloudv1.HaltMachinesUnavailable:
		h.Message += "; " + unavailableRemedy
		h.Override = "finish this rollout without counting these machines"
	case cloudv1.HaltEndpointAtRisk:
		h.Override = "finish this rollout even though the Kubernetes API may become unreachable"
	case cloudv1.HaltVersionAhead:
		h.Override = "downgrade the machines to the version in the spec"
	}
	return h
}

// newHalt returns the halt that reason and occurrence identify, with its response if it has one.
func (s *Snapshot) newHalt(reason cloudv1.HaltReason, occurrence ...any) cloudv1.Halt {
	sum := sha256.Sum256(fmt.Appendln(nil, s.Tenant.UID, reason, occurrence))
	h := cloudv1.Halt{ID: hex.EncodeToString(sum[:6]), Reason: reason}
	for _, reported := range s.Tenant.Status.Halts {
		if reported.ID == h.ID {
			h.Response = reported.Response
			h.RespondedBy = reported.RespondedBy
		}
	}
	return h
}
