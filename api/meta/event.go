package meta

// Event is a watch event. Kind is set if the watch covers several kinds.
type Event[R any] struct {
	Type   string `json:"type" enum:"ADDED,MODIFIED,DELETED,BOOKMARK" doc:"What happened to the object. BOOKMARK only advances the resourceVersion."`
	Kind   string `json:"kind,omitempty" doc:"The object's kind, if the watch covers several kinds."`
	Object R      `json:"object" doc:"The object that the event is about."`
}

// Watch event types.
const (
	Added    = "ADDED"
	Modified = "MODIFIED"
	Deleted  = "DELETED"
	// Bookmark marks the end of the initial state. Only the object's ResourceVersion is set.
	Bookmark = "BOOKMARK"
)

// EventStream is the JetStream stream that the server publishes its changes to.
const EventStream = "freehold"

// Gap is the type of a [Change] that signals lost changes. Consumers must list the objects again.
const Gap = "GAP"

// Change is the NATS message for a changed object, published on freehold.<kind>.<scope>.<name>. It
// only refers to the object; read the contents through the API, which checks permissions.
type Change struct {
	// Type is ADDED, MODIFIED, DELETED, GAP or BOOKMARK. The last two refer to no object.
	Type string `json:"type"`
	Kind string `json:"kind,omitempty"`
	// Scope is the tenant or the node that the object belongs to, "" for none.
	Scope string `json:"scope,omitempty"`
	Name  string `json:"name,omitempty"`
	UID   string `json:"uid,omitempty"`
	// Revision is the resulting resourceVersion. Changes with the same revision were committed
	// together.
	Revision int64 `json:"revision"`
	// Part numbers the changes of one revision from 1 to Parts. Both are omitted if there is only
	// one.
	Part  int `json:"part,omitempty"`
	Parts int `json:"parts,omitempty"`
}
