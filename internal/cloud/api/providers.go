package api

import (
	"context"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// Providers defines the read-only Provider kind.
func Providers() resource.Kind {
	return &resource.Definition[cloudv1.ProviderSpec, cloudv1.ProviderStatus]{
		Info: &resource.Info{
			Kind: "Provider", Singular: "provider", Plural: "providers", ShortNames: []string{"pr"},
			Description: "A provider is a built-in module that supplies machines to node groups.",
			Storage:     cloud.Providers.Kind,
			Manifests:   meta.ManifestRules{Reason: "they are built in"},
			PathParam:   "type",
			Verbs:       []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch},
			Columns: []meta.Column{
				{Name: "TYPE", JSONPath: "{.spec.type}"},
				{Name: "EXPERIMENTAL", JSONPath: "{.status.experimental}", Format: meta.FormatBool},
				{Name: "MAPPINGS", JSONPath: "{.status.mappings[*].tfType}"},
			},
		},
		Derive: func(p *cloudv1.Provider) {
			p.Status.Readiness = resource.Ready(p.Metadata)
			if p.Status.Mappings == nil {
				p.Status.Mappings = []cloudv1.Mapping{}
			}
		},
	}
}

// PublishProviders replaces the stored providers with modules. The server calls it at startup.
func PublishProviders(ctx context.Context, st store.Store, modules []*cloud.Provider) error {
	return st.Update(ctx, func(tx store.Tx) error {
		stored, _, err := cloud.Providers.List(tx, store.Query{})
		if err != nil {
			return err
		}
		old := map[string]*cloud.Provider{}
		for _, p := range stored {
			old[p.Name] = p
		}
		for _, m := range modules {
			p, known := old[m.Name]
			delete(old, m.Name)
			if !known {
				fresh := *m
				if err := cloud.Providers.Create(tx, &fresh); err != nil {
					return err
				}
				continue
			}
			p.Spec = m.Spec
			p.Status = m.Status
			if err := cloud.Providers.Update(tx, p); err != nil {
				return err
			}
		}
		for name, p := range old {
			if _, err := tx.Delete(cloud.Providers.Kind.Name, name, p.Revision); err != nil {
				return err
			}
		}
		return nil
	})
}
