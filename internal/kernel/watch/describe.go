package watch

import (
	"github.com/danielgtaylor/huma/v2"

	"freehold.dev/freehold/api/meta"
)

// Describe adds the responses of a watch to its OpenAPI operation. event is the name of the event
// schema.
func Describe(op *huma.Operation, event string) {
	ref := func(name string) *huma.Schema { return &huma.Schema{Ref: "#/components/schemas/" + name} }
	op.Responses["200"] = &huma.Response{
		Description: "A list of events or, with watch=true, a stream of JSON lines or Server-Sent Events.",
		Content: map[string]*huma.MediaType{
			"application/json": {Schema: &huma.Schema{OneOf: []*huma.Schema{ref(event + "List"), ref(event)}}},
			"text/event-stream": {Schema: &huma.Schema{
				Type:        huma.TypeString,
				Description: "Messages with id (the revision to resume after) and data (an event as JSON).",
			}},
		},
	}
	op.Responses["410"] = &huma.Response{
		Description: "resourceVersion is too old. Restart the watch without it.",
		Content:     op.Responses["default"].Content,
	}
}

// EventSchema returns the schema of an event. kinds, if any, are the values of its kind field.
func EventSchema(title string, of *huma.Schema, kinds ...any) *huma.Schema {
	object := *of
	object.Description = "The object that the event is about."
	s := &huma.Schema{
		Type: huma.TypeObject, Description: title, Required: []string{"type", "object"},
		Properties: map[string]*huma.Schema{
			"type": {
				Type: huma.TypeString, Enum: []any{meta.Added, meta.Modified, meta.Deleted, meta.Bookmark},
				Description: "DELETED: the object was deleted or no longer matches; object is its last state. " +
					"BOOKMARK: all existing objects have been sent; object has only metadata.resourceVersion.",
			},
			"object": &object,
		},
	}
	if len(kinds) > 0 {
		s.Properties["kind"] = &huma.Schema{Type: huma.TypeString, Description: "Kind of the object, if the watch covers several kinds.", Enum: kinds}
	}
	return s
}

// ListSchema returns the schema of a list of recent events.
func ListSchema(event string, revision *huma.Schema) *huma.Schema {
	return &huma.Schema{
		Type: huma.TypeObject, Description: "Recent changes, oldest first.", Required: []string{"metadata", "items", "total"},
		Properties: map[string]*huma.Schema{
			"metadata": {Ref: revision.Ref, Description: "The revision at which the list was read."},
			"items":    {Type: huma.TypeArray, Items: &huma.Schema{Ref: "#/components/schemas/" + event}, Description: "The most recent events, oldest first."},
			"total":    {Type: huma.TypeInteger, Format: "int64", Description: "The number of events in items."},
		},
	}
}
