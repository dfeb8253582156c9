package hub

import (
	"context"
	"fmt"
	"reflect"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/resource"
)

func componentKind() *resource.Kind {
	return &resource.Kind{
		Kind: "Component", Singular: "component", Plural: "components",
		Description: "An input, processor, output or other building block that pipelines can use.",
		Path:        "/api/v1/components",
		Verbs:       []meta.Verb{meta.VerbList, meta.VerbGet},
		Columns: []meta.Column{
			nameColumn,
			{Name: "STATUS", JSONPath: "{.spec.status}"},
			{Name: "SUMMARY", JSONPath: "{.spec.summary}", Wide: true},
		},
		Type: reflect.TypeFor[meta.Resource[hubv1.PipelineComponent, resource.Status]](),
		Open: func(c *client.Client, _ string) resource.Collection { return components{hub: c.Hub()} },
	}
}

// components are named TYPE.NAME, such as input.kafka.
type components struct {
	resource.ReadOnly
	hub client.Hub
}

func (c components) List(ctx context.Context, _ resource.Query) ([]meta.Object, error) {
	list, err := c.hub.Components(ctx)
	if err != nil {
		return nil, err
	}
	return resource.Convert(list, func(c *hubv1.PipelineComponent) *meta.Object {
		m := meta.Metadata{Name: c.Type + "." + c.Name, Generation: 1}
		const ready = true
		status := resource.NewStatus(m.Generation, ready, "Available", "", time.Time{})
		return resource.NewObject(m, c, status)
	}), nil
}

func (c components) Get(ctx context.Context, name string) (*meta.Object, error) {
	list, err := c.List(ctx, resource.Query{})
	if err != nil {
		return nil, err
	}
	for _, o := range list {
		if o.Metadata.Name == name {
			return &o, nil
		}
	}
	return nil, fmt.Errorf("component %q not found; names have the form input.kafka", name)
}
