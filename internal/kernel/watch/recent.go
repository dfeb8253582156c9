package watch

import (
	"github.com/danielgtaylor/huma/v2"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// The list of recent changes looks back at most recentRevisions revisions, and holds at most
	// recentEvents events.
	recentRevisions = 1000
	recentEvents    = 500
)

// listRecent responds with the latest changes in a scope, oldest first.
func listRecent(sc Scope, batches []store.Batch, current int64) (*rest.Stream, error) {
	var events []store.Event
	for _, b := range batches {
		events = append(events, sc.filter(b.Events)...)
	}
	events = events[max(0, len(events)-recentEvents):]
	list := meta.List[meta.Event[any]]{Items: make([]meta.Event[any], len(events)), Total: len(events)}
	list.Metadata.ResourceVersion = current
	for i, e := range events {
		var err error
		if list.Items[i], _, err = sc.event(e); err != nil {
			return nil, err
		}
	}
	data, err := rest.EncodeEvent(list)
	if err != nil {
		return nil, err
	}
	return &rest.Stream{Body: func(hc huma.Context) {
		hc.SetHeader("Content-Type", "application/json")
		_, _ = hc.BodyWriter().Write(append(data, '\n'))
	}}, nil
}
