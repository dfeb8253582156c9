package rollout

import (
	"cmp"
	"slices"
	"strings"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
)

// Node is a node and its copy of the stream that is being rolled out.
type Node struct {
	*hub.Node
	// Stream is the zero value if the node has no such stream.
	Stream hub.Stream
	// Traffic is the zero value if the stream has reported no metrics since the server started.
	Traffic hub.Traffic
	// IntentError is the error of the stream's current intent, if that is blocked.
	IntentError string
	// Silent is set if the node has missed a heartbeat or has not reported since the server started.
	// It may still count as online, but what is stored about its stream may be out of date.
	Silent bool
	// ReportAge is the age of the node's latest report, or 0 if it has sent none since the server started.
	ReportAge time.Duration
	// Unverified is set until the node has sent a full report since the server started.
	Unverified bool
	// Hosting is set only if a rollout of the stream has replicas.
	Hosting Hosting
}

func (n *Node) online() bool { return n.Status.Presence == hubv1.PresenceOnline }

func (n *Node) inSync() bool { return n.Stream.Status.Convergence.State == hubv1.ConvergenceInSync }

// desires reports whether the stream is declared to run version.
func (n *Node) desires(version string) bool {
	d := n.Stream.Spec.Desired
	return d != nil && d.State == hubv1.StateRunning && d.ConfigVersion == version
}

// healthy reports whether version runs and has proved healthy. Being in sync is not enough: a
// stream whose output rejects every message is in sync until the agent reports the problem.
func (n *Node) healthy(version string) bool {
	o := n.Stream.Status.Observed
	onProbation := o != nil && o.Probation
	return n.desires(version) && n.inSync() && n.Stream.Spec.LastHealthy == version && !onProbation
}

// completed reports whether the stream is a job that has reached its end.
func (n *Node) completed() bool {
	o := n.Stream.Status.Observed
	return o != nil && o.State == hubv1.StateCompleted
}

func (n *Node) hasDeadLetters() bool {
	o := n.Stream.Status.Observed
	return o != nil && slices.ContainsFunc(o.Conditions, func(c hubv1.StreamCondition) bool { return c.Type == hubv1.ConditionDeadLetters })
}

// unchangedSince returns the time of the latest change in the stream's convergence or report.
func (n *Node) unchangedSince() time.Time {
	s := &n.Stream.Status
	if s.Observed == nil {
		return s.Convergence.Since
	}
	return latest(s.Convergence.Since, s.Observed.ReportedAt)
}

// interrupted reports whether the stream is blocked for a reason that says nothing about its config.
func (n *Node) interrupted() bool {
	c := n.Stream.Status.Convergence
	return c.State == hubv1.ConvergenceBlocked &&
		(c.Reason == hubv1.ReasonCanceled || hub.NeedsNewGeneration(c.Reason) || c.Reason == hub.CodeActionInterrupted)
}

// failure returns the problem of the desired generation, or nil. A stream that is degraded only
// because a command was lost or the agent is starting has not failed.
func (n *Node) failure() *hubv1.RolloutProblem {
	c, o := n.Stream.Status.Convergence, n.Stream.Status.Observed
	reported := o != nil && o.Generation == n.Stream.Spec.Generation() && o.Settled() && o.Failure != nil
	switch {
	case reported && (c.State == hubv1.ConvergenceBlocked || c.State == hubv1.ConvergenceDegraded):
		return n.problem(o.Failure.Code, o.Failure.Message)
	case c.State == hubv1.ConvergenceBlocked:
		return n.problem(c.Reason, cmp.Or(n.IntentError, "the stream is blocked"))
	}
	return nil
}

// maxMessage limits the part of a status that a node controls, in bytes.
const maxMessage = 1024

func (n *Node) problem(reason, message string) *hubv1.RolloutProblem {
	if len(message) > maxMessage {
		message = strings.ToValidUTF8(message[:maxMessage], "") + "…"
	}
	return &hubv1.RolloutProblem{Node: n.Name, Reason: reason, Message: message}
}

// baseline returns the state to restore if an update of the stream is rolled back.
func (n *Node) baseline() hub.Baseline {
	d := n.Stream.Spec.Desired
	if d == nil {
		return hub.Baseline{State: hubv1.StateAbsent}
	}
	b := hub.Baseline{State: d.State, ConfigVersion: d.ConfigVersion, Completed: n.Stream.Spec.Job.Completed}
	if d.State == hubv1.StateRunning {
		b.Traffic = n.Traffic.Usual
	}
	if f := n.failure(); f != nil && !n.working() {
		b.Unhealthy = true
		b.Outage = n.Traffic.Buffered && n.inOutage()
		if f.Reason == hubv1.CodeFellBack {
			b.ConfigVersion = cmp.Or(n.Stream.Spec.LastHealthy, b.ConfigVersion)
		}
	}
	return b
}

func latest(t time.Time, others ...time.Time) time.Time {
	for _, o := range others {
		if o.After(t) {
			t = o
		}
	}
	return t
}
