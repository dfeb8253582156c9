package summary

import (
	"testing"
	"time"

	"freehold.dev/freehold/api/meta"
)

func TestOf(t *testing.T) {
	ready := func(status meta.ConditionStatus, reason string) meta.Condition {
		return meta.Condition{Type: meta.ConditionReady, Status: status, Reason: reason}
	}
	holds := func(conditionType, reason string) meta.Condition {
		return meta.Condition{Type: conditionType, Status: meta.ConditionTrue, Reason: reason}
	}
	type conditions = []meta.Condition
	rules := Rules{"Unreachable": meta.HealthFailing, "Drifted": meta.HealthWarning, "Canceled": meta.HealthIdle}
	for _, tt := range []struct {
		name            string
		conditions      conditions
		stale, deleting bool
		health          meta.Health
		reason          string
	}{
		{name: "never observed", health: meta.HealthProgressing, reason: "Reconciling"},
		{name: "ready", conditions: conditions{ready("True", "")}, health: meta.HealthHealthy},
		{name: "ready for an older spec", conditions: conditions{ready("True", "")}, stale: true, health: meta.HealthProgressing, reason: "Reconciling"},
		{name: "not ready", conditions: conditions{ready("False", "Scaling")}, health: meta.HealthProgressing, reason: "Scaling"},
		{name: "a reason's rule", conditions: conditions{ready("False", "Unreachable")}, health: meta.HealthFailing, reason: "Unreachable"},
		{name: "a condition's rule", conditions: conditions{holds("Drifted", "x"), ready("True", "")}, health: meta.HealthWarning, reason: "Drifted"},
		{name: "a false condition", conditions: conditions{{Type: "Drifted", Status: "False"}, ready("True", "")}, health: meta.HealthHealthy},
		{name: "the most urgent cause", conditions: conditions{holds("Drifted", ""), ready("False", "Unreachable")}, health: meta.HealthFailing, reason: "Unreachable"},
		{name: "stalled", conditions: conditions{ready("False", "Lost"), holds("Stalled", "Lost")}, health: meta.HealthFailing, reason: "Lost"},
		{name: "stalled on an older spec", conditions: conditions{ready("False", "Lost"), holds("Stalled", "Lost")}, stale: true, health: meta.HealthProgressing, reason: "Reconciling"},
		{name: "stalled as desired", conditions: conditions{ready("False", "Canceled"), holds("Stalled", "Canceled")}, health: meta.HealthIdle, reason: "Canceled"},
		{name: "deleting", conditions: conditions{ready("True", "")}, deleting: true, health: meta.HealthProgressing, reason: "Deleting"},
		{name: "deletion is stuck", conditions: conditions{ready("False", "Unreachable")}, deleting: true, health: meta.HealthFailing, reason: "Unreachable"},
	} {
		m := meta.Metadata{Generation: 1}
		if tt.stale {
			m.Generation++
		}
		if tt.deleting {
			m.DeletionTimestamp = new(time.Time)
		}
		if got := Of(m, meta.Readiness{ObservedGeneration: 1, Conditions: tt.conditions}, rules); got.Health != tt.health || got.Reason != tt.reason {
			t.Errorf("%s: got %s (%s), want %s (%s)", tt.name, got.Health, got.Reason, tt.health, tt.reason)
		}
	}
}
