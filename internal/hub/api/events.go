package api

import (
	"context"
	"reflect"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/watch"
)

type eventsInput struct {
	watch.Options
	Node        string `query:"node_id" doc:"Filter by node. The node does not have to exist yet."`
	Stream      string `query:"stream_id" doc:"Filter by stream name."`
	Convergence string `query:"convergence" doc:"Filter by convergence state. A stream that stops matching is reported as DELETED."`
}

func (s *service) registerEvents(a *rest.API) {
	events := routeGroup("Streams").get(eventsPath, "watch-streams", "List or watch stream events")
	events.Description = watch.Description
	events.AnyReplica = true
	rest.Register(a, events, s.events)
	const event = "StreamEvent"
	schemas := a.OpenAPI().Components.Schemas
	schemas.Map()[event] = watch.EventSchema("Stream event", schemas.Schema(reflect.TypeFor[hubv1.Stream](), true, ""))
	schemas.Map()[event+"List"] = watch.ListSchema(event, schemas.Schema(reflect.TypeFor[meta.ListMetadata](), true, ""))
	watch.Describe(a.OpenAPI().Paths[eventsPath].Get, event)
}

func (s *service) events(ctx context.Context, in *eventsInput) (*rest.Stream, error) {
	q := store.Query{}
	var err error
	if q.Selector, err = convergenceSelector(in.Convergence); err != nil {
		return nil, err
	}
	switch {
	case in.Node != "" && in.Stream != "":
		q.Name = hubv1.StreamName(in.Node, in.Stream)
	case in.Node != "":
		q.Prefix = hubv1.StreamName(in.Node, "")
	}
	part := watch.PartOf(hub.Streams, "Stream", q, wireStream)
	if in.Stream != "" {
		part.Keep = func(o *store.Object) bool {
			_, resource := splitStream(o.Name)
			return resource == in.Stream
		}
	}
	return s.watches.Events(ctx, &in.Options, watch.Scope{Parts: []watch.Part{part}})
}
