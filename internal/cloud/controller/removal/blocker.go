package removal

import (
	"errors"
	"fmt"
	"strings"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/drain"
)

// BlockerReason classifies what a removal is waiting for.
type BlockerReason int

// The reasons, in order of how likely they are to need the operator's attention.
const (
	// Resetting means that the machine is being reset, or is waiting for its turn.
	Resetting BlockerReason = iota
	// Draining means that the machine's pods are being evicted.
	Draining
	// Blocked covers all other causes, such as an unreachable machine or a risk to etcd's quorum.
	Blocked
)

// Blocker explains why the removal of one machine has to wait.
type Blocker struct {
	Reason BlockerReason
	// Message names the machine, the cause and any remedy.
	Message string
}

func newBlocker(m *cloud.Machine, cause error) Blocker {
	reason := Blocked
	limit, limited := errors.AsType[*cluster.LimitError](cause)
	switch {
	case limited && limit.Transient():
		reason = Resetting
	case errors.Is(cause, errResetting), errors.Is(cause, errWorkersFirst):
		reason = Resetting
	case errors.Is(cause, drain.ErrDraining), errors.Is(cause, errUnschedulable):
		reason = Draining
	}
	return Blocker{Reason: reason, Message: fmt.Sprintf("waiting to remove %s: %v", cluster.Describe(m), cause)}
}

// Blockers has an entry for each removal that has to wait.
type Blockers []Blocker

// Reason returns the most serious reason in the list, or Resetting if it is empty.
func (list Blockers) Reason() BlockerReason {
	var worst BlockerReason
	for _, b := range list {
		worst = max(worst, b.Reason)
	}
	return worst
}

// Message joins the messages of all blockers.
func (list Blockers) Message() string {
	messages := make([]string, len(list))
	for i, b := range list {
		messages[i] = b.Message
	}
	return strings.Join(messages, "; ")
}
