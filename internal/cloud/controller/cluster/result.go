package cluster

import (
	"cmp"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/reconcile"
)

// PanicMessage is the message of a condition whose controller panicked. It omits the panic's
// value, which may be secret.
const PanicMessage = "a controller panicked and is being retried; see the server's log, and revert the last change if this persists"

// Immediately is the requeue delay of a step that has more to do right away.
const Immediately = time.Millisecond

// Result is what a step of the tenant controller reports. It is valid even alongside an error.
type Result struct {
	// Conditions are set on the tenant.
	Conditions []meta.Condition
	// After requests another reconcile after this delay. Zero waits for the next change.
	After time.Duration
}

// Merge returns the conditions of both results and the earlier requeue.
func (r Result) Merge(other Result) Result {
	return Result{slices.Concat(r.Conditions, other.Conditions), reconcile.Sooner(r.After, other.After)}
}

// NotApplied returns a result that sets the Applied condition to False.
func NotApplied(reason, message string, after time.Duration) Result {
	c := meta.Condition{Type: cloudv1.ConditionApplied, Status: meta.ConditionFalse, Reason: reason, Message: message}
	return Result{[]meta.Condition{c}, after}
}

// Abnormal returns a condition that is True if there is a message, else False with normalReason.
func Abnormal(kind, reason, message, normalReason string) meta.Condition {
	if message == "" {
		return meta.Condition{Type: kind, Status: meta.ConditionFalse, Reason: normalReason}
	}
	return meta.Condition{Type: kind, Status: meta.ConditionTrue, Reason: reason, Message: message}
}

// WithConditions returns a copy of list with the updates set. Conditions other than Applied and
// Ready report abnormal states, and are omitted until they first become True.
func WithConditions(list []meta.Condition, now time.Time, updates ...meta.Condition) []meta.Condition {
	list = slices.Clone(list)
	for _, c := range updates {
		always := c.Type == cloudv1.ConditionApplied || c.Type == meta.ConditionReady
		if always || c.Status == meta.ConditionTrue || Condition(list, c.Type).Type != "" {
			meta.SetCondition(&list, c, now.UTC())
		}
	}
	return list
}

// CNIMissing reports whether t is waiting for its user to install a CNI. Its machines then count as
// ready although their Nodes are not, so that changes proceed.
func CNIMissing(t *cloud.Tenant) bool {
	return Condition(t.Status.Conditions, cloudv1.ConditionCNIMissing).Status == meta.ConditionTrue
}

// Condition returns the condition of the given type, or the zero value.
func Condition(list []meta.Condition, kind string) meta.Condition {
	return *cmp.Or(meta.FindCondition(list, kind), &meta.Condition{})
}
