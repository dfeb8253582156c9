package rollout

import (
	"fmt"
	"slices"
	"strings"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
)

const (
	maxProblems = 10
	// maxNames limits the number of node names in a message.
	maxNames = 3
)

// report completes the status. The status does not contain the current time, so it is stored
// again only when the state of a node changes.
func (d *decision) report() {
	s := &d.status
	n := d.count()
	s.ObservedGeneration = d.Generation
	s.Replicas = d.replicaStatus()
	s.Nodes = hubv1.RolloutNodes{
		Total: len(d.members) + len(d.lost), Updated: n[passed], Soaking: n[soaking], Updating: n[updating], Pending: n[pending],
		Offline: n[offline], Failed: n[failed] + n[recovering] + n[halted], Overridden: n[overridden], Conflicting: len(d.lost),
	}
	if s.Failure != nil && s.Phase != hubv1.RolloutRestarting {
		s.Nodes.Updated, s.Nodes.Restored = 0, n[passed]
	}
	problems := slices.Concat(d.causes(failed), d.causes(halted), d.causes(recovering), d.lost, d.causes(overridden))
	s.Problems = problems[:min(len(problems), maxProblems)]
	d.reportComparisons()

	ready := meta.Condition{Type: meta.ConditionReady, Status: meta.ConditionFalse}
	var stalled bool
	ready.Reason, s.Message, stalled = d.summarize(n)
	if d.paused() {
		s.Phase = hubv1.RolloutPaused
	}
	ready.Message = s.Message
	if ready.Reason == reasonCompleted {
		ready.Status = meta.ConditionTrue
	}
	conflict := d.contested
	if len(d.lost) > 0 {
		conflict = describe(d.lost)
	}
	s.Conditions = slices.Clone(s.Conditions)
	meta.SetCondition(&s.Conditions, ready, d.Now)
	d.setCondition(stalled, meta.ConditionStalled, ready.Reason, s.Message)
	d.setCondition(conflict != "", hubv1.ConditionConflict, "SelectorsOverlap", conflict)
	left := d.backlogLeft()
	d.setCondition(left != "", hubv1.ConditionBacklogLeft, "ReplicaStopped", left)
}

// setCondition adds a condition that is True, or removes it.
func (d *decision) setCondition(holds bool, conditionType, reason, message string) {
	list := &d.status.Conditions
	if !holds {
		*list = slices.DeleteFunc(*list, func(c meta.Condition) bool { return c.Type == conditionType })
		return
	}
	meta.SetCondition(list, meta.Condition{Type: conditionType, Status: meta.ConditionTrue, Reason: reason, Message: message}, d.Now)
}

const reasonCompleted = "Completed"

// summarize returns the reason and message of the Ready condition, and whether only an operator
// can make it true.
func (d *decision) summarize(n [numStates]int) (reason, message string, stalled bool) {
	s := &d.status
	version := s.Current.ConfigVersion
	replicaReason, replicaMessage := d.summarizeReplicas(n)
	if s.Phase == hubv1.RolloutRestarting {
		version = "the restarted stream"
	}
	switch {
	case s.Phase == hubv1.RolloutCanceled:
		return "Canceled", "canceled; the nodes keep their current streams", true
	case d.paused() && s.Failure != nil:
		return "Paused", fmt.Sprintf("paused; %s failed on %s", version, describe([]hubv1.RolloutProblem{*s.Failure})), false
	case d.paused() && n[failed] > 0:
		return "Paused", "paused; " + describe(d.causes(failed)), false
	case d.paused():
		return "Paused", "paused; no node is changed until the rollout is resumed", false
	case d.diverged != "":
		return "Diverged", fmt.Sprintf(`the stream on node %s is newer than the server's database; see "freehold get differences"`, d.diverged), true
	case d.unverified != "" && n[pending] > 0:
		return meta.ReasonReconciling, fmt.Sprintf("the server has just started; waiting for node %s to report", d.unverified), false
	case s.Phase == hubv1.RolloutRollingBack:
		return "RollingBack", fmt.Sprintf("rolling back %s, which failed on %s", version, describe([]hubv1.RolloutProblem{*s.Failure})), false
	case s.Phase == hubv1.RolloutRolledBack:
		return "RolledBack", d.describeRollback(), true
	case s.Halt != nil:
		return "Halted", d.describeHalt(), true
	case d.waiting != "":
		return meta.ReasonReconciling, d.stage() + d.waiting, false
	case replicaReason != "":
		return replicaReason, replicaMessage, replicaReason == hubv1.ConditionBacklogLeft || replicaReason == reasonUnmanagedCopy
	case n[updating] > 0:
		return meta.ReasonReconciling, d.stage() + fmt.Sprintf("waiting for %s to become healthy on %s", version, d.names(updating)), false
	case d.awaitsVerdict():
		return meta.ReasonReconciling, d.stage() + fmt.Sprintf("waiting up to %s for enough messages to judge %s on %s", d.maxWait(), version, d.names(soaking)), false
	case n[soaking] > 0:
		return meta.ReasonReconciling, d.stage() + fmt.Sprintf("waiting for %s to stay healthy for %s on %s", version, d.soak(), d.names(soaking)), false
	case n[failed] > 0 && s.Phase == hubv1.RolloutCompleted: // the version has passed, so it may not be the cause
		return "NodesFailed", fmt.Sprintf("%s is rolled out, but the stream is unhealthy on %s", version, describe(d.causes(failed))), true
	case n[failed] > 0:
		return "NodesFailed", fmt.Sprintf("%s failed on %s", version, describe(d.causes(failed))), true
	case len(d.lost) > 0:
		return hubv1.ConditionConflict, "conflict on " + describe(d.lost), true
	case s.Phase == hubv1.RolloutCompleted:
		return reasonCompleted, fmt.Sprintf("%s runs on %d of %d nodes", version, n[passed], len(d.members)) + d.caveat(), false
	case n[offline] > 0:
		return "NodesOffline", "waiting for a node to come online: " + d.names(offline), false
	case n[overridden] > 0:
		return "Overridden", describe(d.causes(overridden)), true
	}
	return "NoNodes", fmt.Sprintf("waiting for a node that matches the selector %q", d.Spec.Selector), false
}

// describeRollback says why the current revision was rolled back, and what keeps the stable one from late nodes.
func (d *decision) describeRollback() string {
	s := &d.status
	message := fmt.Sprintf("rolled back %s, which failed on %s", s.Current.ConfigVersion, describe([]hubv1.RolloutProblem{*s.Failure}))
	message += d.deadLetterAdvice()
	if s.Reverted != nil {
		message += fmt.Sprintf("; %s has %s", s.Stable.ConfigVersion, d.describeHalt())
	}
	return message
}

// deadLetterAdvice returns the suffix of a message that points to dead letters, if there are any. It
// prefers the node that caused the rollback.
func (d *decision) deadLetterAdvice() string {
	node := ""
	for _, m := range d.members {
		if m.hasDeadLetters() && (node == "" || m.Name == d.status.Failure.Node) {
			node = m.Name
		}
	}
	if node == "" {
		return ""
	}
	return fmt.Sprintf(`; dead letters remain: see their errors with "freehold get dead-letters %[1]s", `+
		`and deliver them with "freehold replay dead-letters %[1]s --all"`, hubv1.StreamName(node, d.Spec.Stream))
}

// caveat returns the suffix of a message that mentions excused failures, if there are any.
func (d *decision) caveat() string {
	if slices.ContainsFunc(d.members, func(m *member) bool { return m.state == passed && m.messagesFailing() }) {
		return "; some messages fail, within the limits of the analysis"
	}
	return ""
}

// stage returns the prefix of a message that names the wave in progress.
func (d *decision) stage() string {
	s := &d.status
	switch {
	case s.Waves <= 1:
		return ""
	case s.Wave == 1 && d.Spec.Canary.Of(1) > 0:
		return "canary: "
	}
	return fmt.Sprintf("wave %d of %d: ", s.Wave, s.Waves)
}

func (d *decision) causes(state nodeState) (causes []hubv1.RolloutProblem) {
	for _, m := range d.members {
		if m.state == state {
			causes = append(causes, *m.cause)
		}
	}
	return causes
}

func (d *decision) names(state nodeState) string {
	var names []string
	for _, m := range d.members {
		if m.state == state {
			names = append(names, m.Name)
		}
	}
	if len(names) > maxNames {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:maxNames], ", "), len(names)-maxNames)
	}
	return strings.Join(names, ", ")
}

// describe returns the first of the problems, and the number of the others.
func describe(problems []hubv1.RolloutProblem) string {
	p := problems[0]
	others := ""
	if len(problems) > 1 {
		others = fmt.Sprintf(" and %d more", len(problems)-1)
	}
	return fmt.Sprintf("node %s%s: %s (%s)", p.Node, others, p.Message, p.Reason)
}
