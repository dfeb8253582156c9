package hub

import (
	"errors"
	"fmt"
	"regexp"
	"strings"
	"time"

	"freehold.dev/freehold/api/meta"
)

// FleetValue is a Secret or a FleetVariable: a value for the streams of the nodes that match a selector.
type FleetValue = meta.Resource[FleetValueSpec, FleetValueStatus]

// FleetValueSpec is the desired state of a secret or fleet variable.
type FleetValueSpec struct {
	Name        string        `json:"name,omitempty" doc:"The name that configs refer to. Several objects can share it. Defaults to the object's name. Immutable."`
	Selector    string        `json:"selector,omitempty" doc:"Label selector for nodes. If empty, all nodes match. Labels that an agent chose never make its node match."`
	Priority    int           `json:"priority,omitempty" doc:"Of the objects with one spec.name that select a node, the one with the highest priority applies, then the one whose selector names more labels, then the oldest."`
	Value       *string       `json:"value,omitempty" doc:"The value. An update that omits it keeps the current one. The value of a secret is never returned."`
	Restarts    int           `json:"restarts,omitempty" doc:"Increase it to restart the streams that use the value. It never decreases."`
	RestartWith []string      `json:"restartWith,omitempty" maxItems:"2000" doc:"Other objects of this kind. If this write increases restarts, the streams that use them restart too, each only once. It is not stored."`
	Delivery    ValueDelivery `json:"delivery,omitempty" enum:"staged,immediate" doc:"When nodes get the value of this write. By default, each gets it with its wave if restarts increases, and otherwise at once. With staged, they wait for a later increase that includes this object. With immediate, they do not wait for the waves that this write begins. It is not stored."`
}

// ValueDelivery says when nodes get a new value.
type ValueDelivery string

// Values of [ValueDelivery].
const (
	DeliveryStaged    ValueDelivery = "staged"    // with the waves of a later write
	DeliveryImmediate ValueDelivery = "immediate" // before the waves of this write
)

// FleetValueStatus is the observed state of a secret or fleet variable.
type FleetValueStatus struct {
	meta.Readiness
	Version     string         `json:"version,omitempty" doc:"Changes with the value and with each restart. It is random, and reveals nothing about the value."`
	SetAt       time.Time      `json:"setAt,omitzero" doc:"When the version last changed."`
	Nodes       ValueNodes     `json:"nodes" required:"false" doc:"The number of nodes in each state."`
	Exceptions  []ValueOnNode  `json:"exceptions,omitempty" doc:"Up to 20 nodes that match the selector but do not use the current value."`
	LastRestart *ValueRestarts `json:"lastRestart,omitempty" doc:"The progress of the latest restarts that include this value."`
	Unverified  bool           `json:"unverified,omitempty" doc:"The object was restored from a backup and may be out of date. Nodes that lack it do not get it."`
}

// ValueNodes counts the nodes that match the selector of a value.
type ValueNodes struct {
	Selected   int `json:"selected" required:"false" doc:"Nodes that get the value."`
	Current    int `json:"current" required:"false" doc:"Selected nodes that have stored the current version. Their streams use it once they restart."`
	Waiting    int `json:"waiting,omitempty" doc:"Selected nodes that keep an earlier version until a wave of restarts reaches them."`
	Overridden int `json:"overridden,omitempty" doc:"Current nodes that use a value of their own instead."`
	Shadowed   int `json:"shadowed,omitempty" doc:"Nodes that get the value of another object instead."`
	Withheld   int `json:"withheld,omitempty" doc:"Nodes that do not get the value, because the match depends on a label that the agent chose."`
}

// RestartPhase is the phase of [ValueRestarts].
type RestartPhase string

// Values of [RestartPhase].
const (
	RestartProgressing RestartPhase = "progressing"
	RestartHalted      RestartPhase = "halted" // a restarted stream fails, so no more are restarted
	RestartCompleted   RestartPhase = "completed"
	RestartCanceled    RestartPhase = "canceled" // the value changed again, without a restart
)

// ValueRestarts describes the restarts that a secret or fleet variable requested. They happen in waves.
type ValueRestarts struct {
	Phase         RestartPhase `json:"phase" required:"false" enum:"progressing,halted,completed,canceled" doc:"Halted while a restarted stream fails. Canceled if the value changed without a restart before the last wave ended."`
	Message       string       `json:"message,omitempty" doc:"The progress, and what the restarts are waiting for."`
	Streams       int          `json:"streams" required:"false" doc:"The number of streams to restart, apart from those of rollouts."`
	CorrelationID string       `json:"correlationId,omitempty" doc:"The correlation ID of the operations of those streams."`
	Rollouts      []string     `json:"rollouts,omitempty" doc:"The rollouts that restart their streams in waves."`
	Skipped       []string     `json:"skipped,omitempty" doc:"The streams that use the value but are not restarted, each with the reason. The list is cut after 20."`
}

// ValueOnNode is the state of a secret or fleet variable on one node.
type ValueOnNode struct {
	Node    string     `json:"node" doc:"Name of the node."`
	Kind    ValueKind  `json:"kind" enum:"Secret,FleetVariable" doc:"The kind of the object."`
	Object  string     `json:"object" doc:"Name of the object."`
	Name    string     `json:"name" doc:"The name that configs refer to."`
	State   ValueState `json:"state" enum:"current,pending,waiting,overridden,shadowed,conflict,withheld,diverged,unverified" doc:"Whether the node uses the value."`
	Message string     `json:"message,omitempty" doc:"Why the node does not use the value."`
}

// ValueState says whether a node uses a value.
type ValueState string

// Values of [ValueState].
const (
	ValueCurrent    ValueState = "current"
	ValuePending    ValueState = "pending"    // the node has not stored the current version
	ValueWaiting    ValueState = "waiting"    // no wave of restarts has reached the node
	ValueOverridden ValueState = "overridden" // the node has a value of its own
	ValueShadowed   ValueState = "shadowed"   // another object takes precedence
	ValueConflict   ValueState = "conflict"   // another object takes precedence only because it is older
	ValueWithheld   ValueState = "withheld"   // the match depends on a label that the agent chose
	ValueDiverged   ValueState = "diverged"   // the node keeps a version that the database lacks
	ValueUnverified ValueState = "unverified" // the node lacks a value that was restored from a backup
)

// ValueKind is the kind of a [FleetValue].
type ValueKind string

// Values of [ValueKind].
const (
	KindSecret        ValueKind = "Secret"
	KindFleetVariable ValueKind = "FleetVariable"
)

// Limits on values, in bytes. Those of variables keep them well within a process's environment.
const (
	MaxSecretSize   = 64 << 10
	MaxVariableSize = 32 << 10
	MaxVariablesSum = 256 << 10
)

// ReservedVariablePrefix marks the agent's settings and secrets in its environment.
const ReservedVariablePrefix = "FREEHOLD_"

var (
	secretName   = regexp.MustCompile(`^[A-Za-z0-9_][A-Za-z0-9._-]{0,127}$`)
	variableName = regexp.MustCompile(`^[A-Za-z_][A-Za-z0-9_]{0,127}$`)
)

// ValidateName returns an error unless configs can refer to a value of kind k by name.
func (k ValueKind) ValidateName(name string) error {
	switch {
	case k == KindSecret && !secretName.MatchString(name):
		return errors.New("a name has up to 128 letters, digits, '.', '_' and '-', and does not start with '.' or '-'")
	case k == KindSecret:
		return nil
	case !variableName.MatchString(name):
		return errors.New("a name has up to 128 letters, digits and '_', and does not start with a digit")
	case strings.HasPrefix(name, ReservedVariablePrefix):
		return errors.New("the " + ReservedVariablePrefix + " prefix is reserved for the agent")
	}
	return nil
}

// ValidateValue returns an error unless value is valid for kind k. The error does not quote it.
func (k ValueKind) ValidateValue(value string) error {
	limit := MaxVariableSize
	if k == KindSecret {
		limit = MaxSecretSize
	}
	switch {
	case len(value) > limit:
		return fmt.Errorf("the value must be at most %d KiB", limit>>10)
	case strings.ContainsRune(value, 0):
		return errors.New("the value must not contain a NUL byte")
	case k == KindSecret && value == "":
		return errors.New("the value must not be empty")
	case k != KindSecret && strings.Contains(value, "${secret:"):
		return errors.New("the value cannot refer to a secret; use ${secret:name} in the stream's config")
	}
	return nil
}
