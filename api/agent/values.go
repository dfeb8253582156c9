package agent

import (
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

// ValueKey identifies a secret or variable on a node.
type ValueKey struct {
	Kind hubv1.ValueKind `json:"kind"`
	Name string          `json:"name"`
}

// ValueInfo identifies one version of a secret or variable without revealing it.
type ValueInfo struct {
	ValueKey
	// Object is the name of the Secret or FleetVariable.
	Object  string    `json:"object"`
	Version string    `json:"version"`
	SetAt   time.Time `json:"set_at"`
}

// Value is a secret or variable that the hub sends to a node.
type Value struct {
	ValueInfo
	Value string `json:"value"`
}

// HeldValue is a value that a node has stored.
type HeldValue struct {
	ValueInfo
	// Overridden means that the node has a value of its own with that name.
	Overridden bool `json:"overridden,omitempty"`
}

// ValuesRequest lists the values that a node has stored (POST /agent/v1/values). The node stores the
// changes in the response, and repeats the request until there are none. Seq increases within a boot.
type ValuesRequest struct {
	Seq  int64       `json:"seq"`
	Held []HeldValue `json:"held,omitempty"`
}

// ValueChanges is the response to a [ValuesRequest].
type ValueChanges struct {
	Set    []Value    `json:"set,omitempty"`
	Remove []ValueKey `json:"remove,omitempty"`
	// Tag is the current [Commands.ValuesTag].
	Tag string `json:"tag,omitempty"`
}

// Empty reports whether the node is up to date.
func (c *ValueChanges) Empty() bool { return len(c.Set) == 0 && len(c.Remove) == 0 }
