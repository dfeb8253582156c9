// Package summary serves the health of objects of all kinds in one list that can be searched,
// filtered and counted. It also serves events, which say how the objects and their health have changed.
package summary

import (
	"cmp"
	"slices"

	"freehold.dev/freehold/api/meta"
)

var byUrgency = []meta.Health{meta.HealthFailing, meta.HealthWarning, meta.HealthProgressing, meta.HealthHealthy, meta.HealthIdle}

// compareHealth orders the more urgent health first.
func compareHealth(a, b meta.Health) int {
	return slices.Index(byUrgency, a) - slices.Index(byUrgency, b)
}

func needsAttention(h meta.Health) bool { return h == meta.HealthFailing || h == meta.HealthWarning }

// Rules maps conditions to the health that they indicate. A key is one of:
//   - a reason of the Ready or Stalled condition;
//   - the type of another condition, which matches if it is True;
//   - "TYPE/REASON", which matches a condition with any status.
type Rules map[string]meta.Health

// Of summarizes an object by its conditions. Unless rules say otherwise, it is failing if it is
// stalled, healthy if it is ready, and progressing in all other cases.
func Of(m meta.Metadata, status meta.Readiness, rules Rules) meta.Summary {
	s := meta.Summary{Labels: m.Labels, CreatedAt: m.CreatedAt, UpdatedAt: m.UpdatedAt}
	ready := meta.FindCondition(status.Conditions, meta.ConditionReady)
	stalled := meta.FindCondition(status.Conditions, meta.ConditionStalled)
	current := status.ObservedGeneration >= m.Generation
	switch {
	case current && stalled != nil && stalled.Status == meta.ConditionTrue:
		set(&s, cmp.Or(rules[stalled.Reason], rules[stalled.Type], meta.HealthFailing), *stalled)
	case !current || ready == nil:
		s.Health = meta.HealthProgressing
		s.Reason = meta.ReasonReconciling
		s.Since = m.UpdatedAt
	case rules[ready.Reason] != "":
		set(&s, rules[ready.Reason], *ready)
	case ready.Status == meta.ConditionTrue:
		set(&s, meta.HealthHealthy, *ready)
	default:
		set(&s, meta.HealthProgressing, *ready)
	}
	if m.DeletionTimestamp != nil && !needsAttention(s.Health) {
		s.Health = meta.HealthProgressing
		s.Reason = "Deleting"
		s.Since = *m.DeletionTimestamp
	}
	for _, c := range status.Conditions {
		if health := rules[c.Type]; health != "" && c.Status == meta.ConditionTrue {
			c.Reason = c.Type
			Raise(&s, health, c)
		}
	}
	// Among equally urgent causes, Raise keeps the first. The "TYPE/REASON" rules come last, so that a
	// cause such as an unreachable machine wins over the failure it explains.
	for _, c := range status.Conditions {
		if health := rules[c.Type+"/"+c.Reason]; health != "" {
			Raise(&s, health, c)
		}
	}
	return s
}

// Raise sets the health of s and its cause, unless s already has one that is at least as urgent.
// A second warning goes to s.OtherWarnings.
func Raise(s *meta.Summary, health meta.Health, cause meta.Condition) {
	switch {
	case compareHealth(health, s.Health) < 0:
		set(s, health, cause)
	case health == meta.HealthWarning && s.Health == meta.HealthWarning && cause.Reason != s.Reason:
		s.OtherWarnings = append(s.OtherWarnings, cause)
	}
}

func set(s *meta.Summary, health meta.Health, cause meta.Condition) {
	s.Health = health
	s.Reason = cause.Reason
	s.Message = cause.Message
	s.Since = cause.LastTransitionTime
	s.OtherWarnings = nil
}
