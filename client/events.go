package client

import (
	"context"
	"strconv"

	"freehold.dev/freehold/api/meta"
)

// EventFilter selects events. Empty fields match everything.
type EventFilter struct {
	// Kind, Parent and Name identify the object.
	Kind, Parent, Name string
	// After is the resource version of an earlier list. It selects what has happened since.
	After int64
}

// Events returns the recent events of the objects that the user may read, oldest first.
func (c *Client) Events(ctx context.Context, f EventFilter) (*meta.ObjectEventList, error) {
	q := params{"kind": f.Kind, "parent": f.Parent, "name": f.Name, "after": strconv.FormatInt(f.After, 10)}
	return fetch[meta.ObjectEventList](ctx, c, meta.EventsPath, q)
}
