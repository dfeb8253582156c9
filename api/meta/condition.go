package meta

import (
	"slices"
	"strings"
	"time"
)

// ConditionStatus is True, False or Unknown.
type ConditionStatus string

// Condition statuses.
const (
	ConditionTrue    ConditionStatus = "True"
	ConditionFalse   ConditionStatus = "False"
	ConditionUnknown ConditionStatus = "Unknown"
)

// Condition is one aspect of an object's state, with its reason.
type Condition struct {
	Type               string          `json:"type" doc:"The aspect that the condition describes, such as Ready."`
	Status             ConditionStatus `json:"status" enum:"True,False,Unknown" doc:"Whether the condition holds."`
	Reason             string          `json:"reason,omitempty" doc:"A machine-readable cause."`
	Message            string          `json:"message,omitempty" doc:"A human-readable explanation."`
	LastTransitionTime time.Time       `json:"lastTransitionTime" doc:"When the status last changed."`
}

// ConditionReady is the condition that every status has.
const ConditionReady = "Ready"

// ConditionStalled is True if an object cannot become ready without intervention.
const ConditionStalled = "Stalled"

// ReasonReconciling is the reason of a False Ready condition while changes remain to be applied.
const ReasonReconciling = "Reconciling"

// Readiness holds the fields that every status has. Embed it in the status of a new kind.
type Readiness struct {
	ObservedGeneration int64       `json:"observedGeneration,omitempty" doc:"The metadata.generation that this status describes."`
	Conditions         []Condition `json:"conditions,omitempty" doc:"Observations of the object's state, including Ready."`
}

// SetCondition adds or replaces a condition and reports whether the list changed. The transition
// time is set to now only if the status changes. The list stays sorted by type.
func SetCondition(list *[]Condition, c Condition, now time.Time) bool {
	c.LastTransitionTime = now
	old := FindCondition(*list, c.Type)
	if old == nil {
		*list = append(*list, c)
		slices.SortFunc(*list, func(a, b Condition) int { return strings.Compare(a.Type, b.Type) })
		return true
	}
	if old.Status == c.Status {
		c.LastTransitionTime = old.LastTransitionTime
	}
	changed := *old != c
	*old = c
	return changed
}

// FindCondition returns the element of list that has the given type, or nil.
func FindCondition(list []Condition, conditionType string) *Condition {
	for i := range list {
		if list[i].Type == conditionType {
			return &list[i]
		}
	}
	return nil
}
