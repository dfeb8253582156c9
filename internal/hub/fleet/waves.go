package fleet

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/util/sets"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
)

const (
	// soakTime exceeds the time that an agent takes to report a problem.
	soakTime = 15 * time.Second
	// proofDeadline is how long a restarted stream may take to prove healthy.
	proofDeadline = 5 * time.Minute
	// maxWave limits the size of a transaction.
	maxWave = 500
	// maxUncured is how many targets may stay down before a value that has passed nowhere counts as wrong.
	// One is too few: once the old password is revoked, all are down, and the first may have another fault.
	maxUncured = 3
)

// history is what the previous rotation of a value did to a target.
type history struct {
	// Harmed means that it worked before, and is not known to work since.
	Harmed bool `json:"harmed,omitempty"`
	// NotCured means that it worked neither before nor after.
	NotCured bool `json:"not_cured,omitempty"`
	// WasFailing is the earlier [target.WasFailing].
	WasFailing bool `json:"was_failing,omitempty"`
}

// target is a stream or a rollout that a rotation restarts.
type target struct {
	// Name is NODE/STREAM, or the name of a rollout.
	Name string `json:"name"`
	// Users is set only for a rollout. It names those of its streams that use the values.
	Users       []string  `json:"users,omitempty"`
	History     history   `json:"history,omitzero"`
	RestartedAt time.Time `json:"restarted_at,omitzero"`
	// Restarts is the value of a rollout's spec.restarts that requested its restart.
	Restarts int `json:"restarts,omitempty"`
	// WasDown means that the target did not work before its restart, and WasFailing that it worked, but
	// failed on some messages.
	WasDown    bool `json:"was_down,omitempty"`
	WasFailing bool `json:"was_failing,omitempty"`
	// HasPassed ends the deadline. The target can still fail.
	HasPassed bool `json:"has_passed,omitempty"`
	// Uses holds the versions of the rotation's values that the target uses.
	Uses []string `json:"uses,omitempty"`
	// Failed names the stream that the restart has harmed, until the target recovers.
	Failed string `json:"failed,omitempty"`

	// The remaining fields are set by [target.observe].
	state   targetState
	problem string
	node    *hub.Node
	stream  *hub.Stream
	rollout *hub.Rollout
}

type targetState int

const (
	waiting   targetState = iota
	away                  // its node is offline
	deferred              // a rollout that restarts at its own pace, and holds up no other target
	proving               // it was restarted, and has neither passed nor failed
	spreading             // a rollout whose canary has passed restarts its other streams
	passed
	failed
	dropped // the rotation has nothing more to do for it
)

func (t *target) isRollout() bool { return len(t.Users) > 0 }

func (t *target) restarted() bool { return !t.RestartedAt.IsZero() }

func (t *target) streams() []string {
	if t.isRollout() {
		return t.Users
	}
	return []string{t.Name}
}

func (t *target) String() string {
	if t.isRollout() {
		return "rollout " + t.Name
	}
	return "stream " + t.Name
}

func failsOnMessages(s *hub.Stream) bool {
	return s.Status.Convergence.Reason == hubv1.CodeMessagesFailing
}

func works(s *hub.Stream) bool {
	return s.Status.Convergence.State == hubv1.ConvergenceInSync || failsOnMessages(s)
}

// judgeStream returns the state of a target that is a stream, and why it has failed.
func (t *target) judgeStream(now time.Time) (targetState, string) {
	c, o := t.stream.Status.Convergence, t.stream.Status.Observed
	online := t.node.Status.Presence == hubv1.PresenceOnline
	accepted := t.restarted() && o != nil && o.Generation == t.stream.Spec.Generation()
	asBefore := t.WasFailing && failsOnMessages(t.stream)
	hasProblem := accepted && o.Settled() && o.Failure != nil && c.Reason == o.Failure.Code && !asBefore
	// Unknown means that the stream was in sync when its node went offline.
	proved := accepted && !o.Probation && (works(t.stream) || c.State == hubv1.ConvergenceUnknown)
	switch {
	case accepted && t.stream.Spec.Job.Completed:
		return passed, ""
	case !runs(t.stream):
		return dropped, ""
	case !online && !accepted:
		return away, ""
	case !t.restarted():
		return waiting, ""
	case now.Sub(t.RestartedAt) < soakTime: // a problem may still be that of the previous run
		return proving, ""
	case hasProblem:
		return failed, o.Failure.Message
	case c.State == hubv1.ConvergenceBlocked:
		return failed, "it is blocked with the reason " + c.Reason
	case proved && now.Sub(c.Since) >= soakTime:
		return passed, ""
	case proved || (t.HasPassed && online):
		return proving, ""
	case !online:
		return failed, "its node went offline"
	case min(now.Sub(t.RestartedAt), now.Sub(t.node.Status.Since)) >= proofDeadline:
		return failed, fmt.Sprintf("it has not proved healthy within %s (%s)", proofDeadline, cmp.Or(c.Reason, string(c.State)))
	}
	return proving, ""
}

// judgeRollout is like judgeStream for a rollout, which has its own soak time and deadlines.
func (t *target) judgeRollout(streams []*hub.Stream, now time.Time) (targetState, string) {
	r := t.rollout
	restarting := r.Status.Phase == hubv1.RolloutRestarting
	ended := r.Status.Phase == hubv1.RolloutCompleted || r.Status.Phase == hubv1.RolloutRolledBack
	var due, canaryPassed bool
	var begun []*hub.Stream
	for _, s := range streams {
		switch c := s.Spec.Claim; {
		case !runs(s):
			completedSince := s.Spec.Job.Completed && c.Restarted && c.Restarts >= t.Restarts
			canaryPassed = canaryPassed || completedSince
		case c.RestartUnproved && c.Restarts+1 >= t.Restarts:
			due = true
			begun = append(begun, s)
		case c.Restarts < r.Spec.Restarts:
			due = true
		case c.Restarted:
			begun = append(begun, s)
			canaryPassed = canaryPassed || c.Passed
		}
	}
	// A rollout with nothing left to restart does not halt for a failure.
	broken := slices.IndexFunc(begun, func(s *hub.Stream) bool {
		c, o := s.Spec.Claim, s.Status.Observed
		excused := c.Previous.Unhealthy && canaryPassed
		return !c.Passed && !excused && o != nil && o.Failure != nil
	})
	switch {
	case !t.restarted():
		return waiting, ""
	case r.Status.ObservedGeneration < r.Generation || now.Sub(t.RestartedAt) < soakTime:
		return proving, ""
	case restarting && r.Status.Halt != nil && len(begun) == 0: // the halt is older than the value
		return deferred, ""
	case restarting && r.Status.Halt != nil:
		return failed, fmt.Sprintf("node %s: %s", r.Status.Halt.Node, r.Status.Halt.Message)
	case restarting && canaryPassed:
		return spreading, ""
	case restarting && now.Sub(t.RestartedAt) < proofDeadline:
		return proving, ""
	case restarting:
		return deferred, ""
	case broken >= 0:
		return failed, fmt.Sprintf("stream %s: %s", begun[broken].Name, begun[broken].Status.Observed.Failure.Message)
	case canaryPassed && (ended || !due):
		return passed, ""
	case due: // after its pause or update, or when its nodes return
		return deferred, ""
	case t.HasPassed: // an update has replaced the claims since
		return passed, ""
	}
	return dropped, ""
}

// noteFailure updates t.Failed, given the streams of a target that has been judged.
func (t *target) noteFailure(streams []*hub.Stream) {
	switch {
	case t.state == passed || t.state == spreading:
		t.Failed = ""
	case t.state == failed && !t.WasDown:
		if i := slices.IndexFunc(streams, t.failedOn); i >= 0 {
			t.Failed = streams[i].Name
		}
	}
}

// failedOn reports whether s is a cause of the target's failure.
func (t *target) failedOn(s *hub.Stream) bool {
	switch {
	case !t.isRollout():
		return true
	case t.rollout.Status.Halt != nil:
		return strings.HasPrefix(s.Name, hubv1.StreamName(t.rollout.Status.Halt.Node, ""))
	}
	return runs(s) && s.Spec.Claim.Restarted && !s.Spec.Claim.Passed && !works(s)
}

// unproved returns the versions with which no target has passed.
func (r *rotation) unproved() sets.Set[string] {
	versions := sets.New[string]()
	for _, value := range r.Values {
		versions.Insert(value.Version)
	}
	for _, t := range r.Targets {
		if t.state == passed || t.state == spreading {
			versions.Delete(t.Uses...)
		}
	}
	return versions.Delete(r.Proved...)
}

// rank puts harmed targets first, so that a right value repairs them at once and another wrong one harms
// nothing new. Targets that are down say little about the value, and come last.
func (t *target) rank() int {
	switch {
	case t.History.Harmed:
		return 0
	case !t.WasDown:
		return 1
	case !t.History.NotCured:
		return 2
	}
	return 3
}

// wave is the next step of a rotation.
type wave struct {
	phase   hubv1.RestartPhase
	message string
	restart []*target
	// settled means that at most offline nodes and deferred rollouts remain.
	settled bool
	// release means that the values have now proved good enough for all nodes.
	release bool
}

// nextWave decides how a rotation with observed targets continues. Each wave has one target more than
// have passed, because a stream can pass without having presented its password.
func (r *rotation) nextWave() wave {
	if r.Lost != "" {
		return wave{phase: hubv1.RestartHalted, message: "halted, because stream " + r.Lost +
			" failed after its restart, and was then stopped or moved; set the value again with --restart"}
	}
	in := map[targetState][]*target{}
	for _, t := range r.Targets {
		in[t.state] = append(in[t.state], t)
	}
	good := r.Passed + len(in[passed]) + len(in[spreading])
	total := r.Passed + len(r.Targets) - len(in[dropped])
	w := wave{phase: hubv1.RestartProgressing, message: fmt.Sprintf("%d of %d restarts have passed", good-len(in[spreading]), total)}
	unproved := r.unproved()
	lacksProof := func(t *target) bool { return good == 0 || unproved.HasAny(t.Uses...) }
	triedEnough := len(in[failed]) >= maxUncured || len(in[waiting])+len(in[proving]) == 0
	for _, t := range in[failed] {
		if !t.WasDown || (lacksProof(t) && triedEnough) {
			return wave{phase: hubv1.RestartHalted, message: describeHalt(t, len(in[waiting])+len(in[away]), total)}
		}
	}
	if down := in[failed]; len(down) > 0 {
		w.message += fmt.Sprintf("; still unhealthy as before: %d, such as %s", len(down), down[0])
	}
	if len(in[proving]) == 0 {
		slices.SortStableFunc(in[waiting], func(a, b *target) int { return a.rank() - b.rank() })
		w.restart = in[waiting][:min(good+1, len(in[waiting]), maxWave)]
	}
	switch active := slices.Concat(in[proving], w.restart, in[spreading]); {
	case len(active) > 0:
		w.message += fmt.Sprintf("; waiting for %s to prove healthy", active[0])
	case len(in[deferred]) > 0:
		w.message += fmt.Sprintf(`; waiting for %s to restart its streams; see "freehold rollout status %s"`, in[deferred][0], in[deferred][0].Name)
		w.settled = true
	case len(in[away]) > 0:
		w.message += fmt.Sprintf("; waiting for the node of %s to come online", in[away][0])
		w.settled, w.release = true, !r.Released && !slices.ContainsFunc(in[away], lacksProof)
	case r.Begun && good == 0:
		w.phase = hubv1.RestartHalted
		w.message = "halted, because the restarted streams were stopped or moved before any had passed; set the value again with --restart"
		w.settled = r.Status.Phase != hubv1.RestartHalted // a value that has failed must not follow a replica that has moved
	default:
		w.phase = hubv1.RestartCompleted
		w.settled, w.release = true, !r.Released
	}
	return w
}

func describeHalt(t *target, remaining, total int) string {
	halted := "halted"
	if remaining > 0 {
		halted = fmt.Sprintf("halted with %d of %d not restarted", remaining, total)
	}
	return fmt.Sprintf("%s, because %s failed after its restart: %.1024s; "+
		"if the value is wrong, set the right one with --restart; otherwise repair that stream", halted, t, t.problem)
}
