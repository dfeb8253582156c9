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
	"freehold.dev/freehold/internal/kernel/summary"
)

// maxConfigPatches limits the number of patches. It applies separately to a tenant's shared patches
// and to the patches that target each machine.
const maxConfigPatches = 64

type patchChange = resource.Change[cloudv1.ConfigPatchSpec, cloudv1.ConfigPatchStatus]

// ConfigPatches defines the ConfigPatch kind.
func ConfigPatches(rules cloud.Rules, planner Planner) resource.Kind {
	return &resource.Definition[cloudv1.ConfigPatchSpec, cloudv1.ConfigPatchStatus]{
		Info: &resource.Info{
			Kind: "ConfigPatch", Singular: "patch", Plural: "patches",
			ShortNames:  []string{"configpatch", "configpatches", "config-patch", "config-patches"},
			Description: "A config patch changes the Talos configuration of a tenant's machines.",
			Storage:     cloud.ConfigPatches.Kind,
			Manifests:   patchManifests(),
			Parent:      TenantInfo,
			ParentLabel: cloudv1.LabelTenant,
			PathParam:   "patch",
			Verbs:       []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate, meta.VerbUpdate, meta.VerbPatch, meta.VerbDelete},
			RevealRole:  rest.Edit,
			Health:      summary.Rules{"NoMatchingMachine": meta.HealthWarning},
			Columns: []meta.Column{
				{Name: "ROLE", JSONPath: "{.spec.targetRole}", Default: "<all>"},
				{Name: "MACHINE", JSONPath: "{.spec.targetMachine}", Default: "<all>"},
				{Name: "REASON", JSONPath: `{.status.conditions[?(@.type=="Ready")].reason}`},
				{Name: "SIZE", JSONPath: "{.spec.patch}", Format: meta.FormatLength},
			},
			OperationIDs: strings.NewReplacer("-patch", "-config-patch"),
		},
		Cascade:      cascadeToPatches,
		Default:      defaultPatch,
		Validate:     validator{rules}.patch,
		BeforeDelete: validator{rules}.beforePatchDelete,
		AfterWrite:   invalidateReady[cloudv1.ConfigPatchSpec, cloudv1.ConfigPatchStatus],
		Snapshot:     snapshotTenant,
		Consequences: previewer{planner}.patch,
		Export:       exportPatch,
		Redact:       func(s *cloudv1.ConfigPatchSpec) { s.Patch = cloudv1.Redacted },
	}
}

// redactPatches returns a copy of patches with the text of each replaced by [cloudv1.Redacted],
// because any part of it may be secret.
func redactPatches(patches []cloudv1.InlinePatch) []cloudv1.InlinePatch {
	patches = slices.Clone(patches)
	for i := range patches {
		patches[i].Patch = cloudv1.Redacted
	}
	return patches
}

// restorePatches returns a copy of patches in which each redacted patch is replaced by the old patch
// of the same name. A patch without a match stays redacted and fails validation.
func restorePatches(patches, old []cloudv1.InlinePatch) []cloudv1.InlinePatch {
	patches = slices.Clone(patches)
	for _, o := range old {
		if i := slices.Index(patches, cloudv1.InlinePatch{Name: o.Name, Patch: cloudv1.Redacted}); i >= 0 {
			patches[i] = o
		}
	}
	return patches
}

// defaultPatch keeps the stored text when a client sends back a redacted patch.
func defaultPatch(_ context.Context, c *patchChange) error {
	if c.Old != nil && c.New.Spec.Patch == cloudv1.Redacted {
		c.New.Spec.Patch = c.Old.Spec.Patch
	}
	return nil
}

func (v validator) patch(c *patchChange) (field.ErrorList, error) {
	t, change, err := loadPatchChange(c)
	if err != nil {
		return nil, err
	}
	nameTaken := slices.ContainsFunc(change.Others, func(p *cloud.ConfigPatch) bool { return p.Name == c.New.Name })
	sameTarget := 0
	for _, p := range change.Others {
		if p.Spec.TargetMachine == c.New.Spec.TargetMachine {
			sameTarget++
		}
	}
	switch {
	case nameTaken:
		return nil, rest.Conflict("patch %q already exists", c.Name)
	case c.Old == nil && len(change.Others) >= maxConfigPatches*(len(t.machines)+1)+cloud.MaxCount:
		return nil, rest.Conflict("tenant %q has too many config patches for machines that it does not have", c.Parent)
	case sameTarget >= maxConfigPatches:
		return nil, rest.Conflict("tenant %q has reached the limit of %d config patches; merge some of them", c.Parent, maxConfigPatches)
	}
	growth := len(c.New.Spec.Patch)
	if c.Old != nil {
		growth -= len(c.Old.Spec.Patch)
	}
	if err := t.checkPatchBytes(growth); err != nil {
		return nil, err
	}
	c.Warnings = change.Warnings()
	if errs := change.Validate(v.rulesIn(c.Tx)); len(errs) > 0 {
		return errs, nil
	}
	after := t
	after.patches = append(slices.Clone(change.Others), c.New)
	at := field.NewPath("spec", "patch")
	if errs := v.validateNewImages(c.Tx, t, after, at); len(errs) > 0 {
		return errs, nil
	}
	return v.validatePatchedAddresses(c.Tx, t, after, at)
}

func (v validator) beforePatchDelete(_ context.Context, c *patchChange) error {
	t, change, err := loadPatchChange(c)
	if err != nil {
		return err
	}
	after := t
	after.patches = change.Others
	if errs := v.validateNewImages(c.Tx, t, after, nil); len(errs) > 0 {
		return rest.Conflict("config patch %q is needed: %s", c.Name, errs[0].Detail)
	}
	return ConflictIfRefused(change.CheckDeletion(v.rulesIn(c.Tx)))
}

func loadPatchChange(c *patchChange) (tenantSnapshot, cloud.ConfigPatchChange, error) {
	t, err := loadTenant(c.Tx, c.Parent)
	if err != nil {
		return tenantSnapshot{}, cloud.ConfigPatchChange{}, err
	}
	change := cloud.ConfigPatchChange{
		New:      c.New,
		Old:      c.Old,
		Tenant:   t.tenant,
		Groups:   t.groups,
		Machines: t.machines,
		Others:   without(t.patches, c.Old),
	}
	return t, change, nil
}
