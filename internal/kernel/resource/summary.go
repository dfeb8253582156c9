package resource

import (
	"encoding/json"
	"fmt"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

// Summaries returns a source for each kind.
func (r Registry) Summaries() []summary.Source {
	var sources []summary.Source
	for _, kind := range r {
		k := kind.Describe()
		sources = append(sources, summary.Source{
			Kind: k.Kind, StoredKind: k.Storage.Name, Access: k.readRole(), Columns: k.columns(),
			NewestFirst: k.NewestFirst, Summarize: kind.summarize,
			Declared: []string{"spec"}, Generation: "metadata.generation",
		})
	}
	return sources
}

func (d *Definition[S, T]) summarize(r store.Reader, stored *store.Object) (*meta.Summary, any, error) {
	decoded, err := d.objects().Decode(stored)
	if err != nil {
		return nil, nil, err
	}
	obj, err := d.renderJoined(r, decoded, false)
	if err != nil {
		return nil, nil, err
	}
	// Statuses have no common Go type, but all have the JSON fields of meta.Readiness.
	wire := d.convert(obj)
	encoded, err := json.Marshal(wire)
	if err != nil {
		return nil, nil, fmt.Errorf("encode object: %w", err)
	}
	var common struct{ Status meta.Readiness }
	if err := json.Unmarshal(encoded, &common); err != nil {
		return nil, nil, fmt.Errorf("decode readiness: %w", err)
	}
	s := summary.Of(obj.Metadata, common.Status, d.Health)
	s.Parent, s.Name = d.Locate(stored)
	if d.Summarize != nil {
		d.Summarize(&obj, &s)
	}
	return &s, wire, nil
}
