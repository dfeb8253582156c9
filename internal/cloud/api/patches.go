package api

import (
	"context"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
)

// maxConfigPatches is per tenant. Every patch is applied to every machine.
const maxConfigPatches = 64

type patchChange = resource.Change[cloudv1.ConfigPatchSpec, cloudv1.ConfigPatchStatus]

// ConfigPatches defines the ConfigPatch kind.
func ConfigPatches(rules cloud.Rules) resource.Kind {
	return &resource.Definition[cloudv1.ConfigPatchSpec, cloudv1.ConfigPatchStatus]{
		Info: &resource.Info{
			Kind: "ConfigPatch", Singular: "patch", Plural: "patches",
			ShortNames:  []string{"configpatch", "configpatches", "config-patch", "config-patches"},
			Description: "A config patch changes the Talos configuration of a tenant's machines.",
			Storage:     cloud.ConfigPatches.Kind,
			Parent:      TenantInfo,
			ParentLabel: cloudv1.LabelTenant,
			PathParam:   "patch",
			Verbs:       []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate, meta.VerbUpdate, meta.VerbPatch, meta.VerbDelete},
			Columns: []meta.Column{
				{Name: "ROLE", JSONPath: "{.spec.targetRole}", Default: "<all>"},
				{Name: "BYTES", JSONPath: "{.spec.patch}", Format: meta.FormatLength},
			},
			OperationIDs: strings.NewReplacer("-patch", "-config-patch"),
		},
		Validate:     validator{rules}.patch,
		BeforeDelete: validator{rules}.beforePatchDelete,
		AfterWrite:   invalidateReady[cloudv1.ConfigPatchSpec, cloudv1.ConfigPatchStatus],
		Snapshot:     snapshotTenant,
	}
}

func (v validator) patch(c *patchChange) (field.ErrorList, error) {
	change, err := loadPatchChange(c)
	switch {
	case err != nil:
		return nil, err
	case slices.ContainsFunc(change.Others, func(p *cloud.ConfigPatch) bool { return p.Name == c.New.Name }):
		return nil, rest.Conflict("patch %q already exists", c.Name)
	case len(change.Others) >= maxConfigPatches:
		return nil, rest.Conflict("tenant %q has reached the limit of %d config patches; merge some of them", c.Parent, maxConfigPatches)
	}
	return change.Validate(v.rulesIn(c.Tx)), nil
}

func (v validator) beforePatchDelete(_ context.Context, c *patchChange) error {
	change, err := loadPatchChange(c)
	if err != nil {
		return err
	}
	return ConflictIfRefused(change.CheckDeletion(v.rulesIn(c.Tx)))
}

func loadPatchChange(c *patchChange) (cloud.ConfigPatchChange, error) {
	t, err := loadTenant(c.Tx, c.Parent)
	return cloud.ConfigPatchChange{New: c.New, Old: c.Old, Tenant: t.tenant, Groups: t.groups, Others: without(t.patches, c.Old)}, err
}
