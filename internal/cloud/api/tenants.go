package api

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/summary"
)

const flagKeepCluster = "keepCluster"

type tenantChange = resource.Change[cloudv1.TenantSpec, cloudv1.TenantStatus]

// applied is the prefix of the health rules for reasons of the Applied condition.
const applied = cloudv1.ConditionApplied + "/"

// TenantInfo is the parent of the kinds that belong to a tenant.
var TenantInfo = &resource.Info{
	Kind: "Tenant", Singular: "tenant", Plural: "tenants", ShortNames: []string{"tn", "cluster", "clusters"},
	Description: "A tenant is a Kubernetes cluster that runs on Talos.",
	Loss:        "the server erases the secrets of its cluster",
	Storage:     cloud.Tenants.Kind,
	Manifests:   tenantManifests(),
	Finalizers:  cloud.TenantFinalizers,
	RevealRole:  rest.Edit,

	ManagedAnnotations: []string{cloudv1.AnnotationKeepCluster},
	DeleteFlags: map[string]string{
		flagKeepCluster: "Forget the tenant, its machines and its secrets, but leave its cluster running. Download a talosconfig first. Requires the admin role.",
	},
	AdminDeleteFlags: []string{flagKeepCluster},
	Conditions: []string{
		cloudv1.ConditionAddonsNotReady, cloudv1.ConditionAPINotReady, cloudv1.ConditionApplied, cloudv1.ConditionBlocked, cloudv1.ConditionCAExpiring,
		cloudv1.ConditionCNIMissing, cloudv1.ConditionDrifted, cloudv1.ConditionEndpointNotRedundant, cloudv1.ConditionEtcdUnhealthy,
		cloudv1.ConditionHalted, cloudv1.ConditionJoining, cloudv1.ConditionMachinesMissing, cloudv1.ConditionMachinesUnreachable,
		cloudv1.ConditionPaused, cloudv1.ConditionQuorumAtRisk, cloudv1.ConditionRepairing, cloudv1.ConditionRotating,
		cloudv1.ConditionSnapshotsFailing, cloudv1.ConditionTalosVersionAhead, cloudv1.ConditionUpdating,
		cloudv1.ConditionLoadBalancersDegraded, cloudv1.ConditionTopologyDegraded, cloudv1.ConditionVolumesDegraded,
	},
	Health: summary.Rules{
		cloudv1.ConditionBlocked:             meta.HealthFailing,
		cloudv1.ConditionEtcdUnhealthy:       meta.HealthFailing,
		cloudv1.ConditionHalted:              meta.HealthFailing,
		cloudv1.ConditionMachinesUnreachable: meta.HealthFailing,
		cloudv1.ConditionAPINotReady:         meta.HealthWarning,
		cloudv1.ConditionCAExpiring:          meta.HealthWarning,
		cloudv1.ConditionCNIMissing:          meta.HealthWarning,
		cloudv1.ConditionDrifted:             meta.HealthWarning,
		cloudv1.ConditionMachinesMissing:     meta.HealthWarning,
		cloudv1.ConditionPaused:              meta.HealthWarning,
		cloudv1.ConditionQuorumAtRisk:        meta.HealthWarning,
		cloudv1.ConditionSnapshotsFailing:    meta.HealthWarning,
		"NoControlPlane":                     meta.HealthWarning,

		cloudv1.ConditionLoadBalancersDegraded: meta.HealthWarning,
		cloudv1.ConditionTopologyDegraded:      meta.HealthWarning,
		cloudv1.ConditionVolumesDegraded:       meta.HealthWarning,

		cloudv1.ConditionLoadBalancersDegraded + "/" + cloudv1.ReasonFailing: meta.HealthFailing,
		cloudv1.ConditionVolumesDegraded + "/" + cloudv1.ReasonFailing:       meta.HealthFailing,

		cloudv1.ConditionRepairing + "/" + cloudv1.ReasonRepairBlocked:     meta.HealthWarning,
		cloudv1.ConditionRepairing + "/" + cloudv1.ReasonReplacementFailed: meta.HealthWarning,
		cloudv1.ConditionRepairing + "/" + cloudv1.ReasonTooManyFailures:   meta.HealthWarning,

		cloudv1.ConditionRotating + "/" + cloudv1.ReasonWaiting: meta.HealthWarning,

		cloudv1.ConditionUpdating + "/" + cloudv1.ReasonStopped: meta.HealthFailing,
		applied + cloudv1.ReasonApplyFailed:                     meta.HealthFailing,
		applied + cloudv1.ReasonInternalError:                   meta.HealthFailing,
		applied + cloudv1.ReasonManifestsFailed:                 meta.HealthFailing,
		applied + cloudv1.ReasonNoEndpoint:                      meta.HealthFailing,
		applied + cloudv1.ReasonRenderFailed:                    meta.HealthFailing,
		applied + cloudv1.ReasonStartFailed:                     meta.HealthFailing,
		applied + cloudv1.ReasonTeardownFailed:                  meta.HealthFailing,
		applied + cloudv1.ReasonApplyCanceled:                   meta.HealthWarning,
		applied + cloudv1.ReasonRemovalBlocked:                  meta.HealthWarning,
		applied + cloudv1.ReasonTeardownBlocked:                 meta.HealthWarning,
		applied + cloudv1.ReasonUnverified:                      meta.HealthWarning,
		applied + cloudv1.ReasonRolloutError:                    meta.HealthWarning,
		applied + cloudv1.ReasonResultNotRecorded:               meta.HealthWarning,

		cloudv1.ConditionAddonsNotReady + "/" + cloudv1.ReasonAddonFailed:   meta.HealthFailing,
		cloudv1.ConditionAddonsNotReady + "/" + cloudv1.ReasonAddonDegraded: meta.HealthWarning,
	},
	Columns: []meta.Column{
		{Name: "PHASE", JSONPath: "{.status.phase}"},
		{Name: "READY", JSONPath: tenantReadyTemplate(), Format: meta.FormatBool},
		{Name: "REASON", JSONPath: `{.status.conditions[?(@.type=="Ready")].reason}`},
		{Name: "MACHINES", JSONPath: "{.status.machines.healthy}/{.status.machines.total}"},
		{Name: "KUBERNETES", JSONPath: "{.spec.kubernetesVersion}"},
		{Name: "TALOS", JSONPath: "{.spec.talosVersion}"},
		{Name: "AVAILABLE", JSONPath: "{.status.available}", Format: meta.FormatBool, Wide: true},
		{Name: "API", JSONPath: "{.status.apiReady}", Format: meta.FormatBool, Wide: true},
		{Name: "CONTROL-PLANE", JSONPath: "{.status.controlPlaneReady}", Format: meta.FormatBool, Wide: true},
		{Name: "ENDPOINT", JSONPath: "{.status.controlPlaneEndpoint}", Wide: true},
	},
}

// tenantReadyTemplate returns a template that yields "true" only if both the cluster and what the server runs
// in it are healthy. Unlike the Ready condition, it disregards pending changes to machines.
func tenantReadyTemplate() string {
	parts := []string{"{.status.ready}"}
	for _, reason := range []string{
		cloudv1.ReasonAddonFailed, cloudv1.ReasonAddonDegraded, cloudv1.ReasonAddonProgressing,
		cloudv1.ConditionVolumesDegraded, cloudv1.ConditionLoadBalancersDegraded, cloudv1.ConditionTopologyDegraded,
	} {
		parts = append(parts, `{.status.conditions[?(@.reason=="`+reason+`")].reason}`)
	}
	return strings.Join(parts, "")
}

// Tenants defines the Tenant kind.
func Tenants(rules cloud.Rules, planner Planner) resource.Kind {
	return &resource.Definition[cloudv1.TenantSpec, cloudv1.TenantStatus]{
		Info:         TenantInfo,
		Default:      defaultTenant,
		Validate:     validator{rules}.tenant,
		AfterWrite:   afterTenantWrite,
		Snapshot:     snapshotTenant,
		Consequences: previewer{planner}.tenant,
		Export:       exportTenant,
		Redact:       redactTenant,
		KeepStatus: func(s *cloudv1.TenantStatus, old cloudv1.TenantStatus) {
			s.ConfigContract = old.ConfigContract
			s.Customized = old.Customized
			s.Scheduling = old.Scheduling
			s.Rotation = old.Rotation
			s.Addons = old.Addons
			s.ObservedAddons = old.ObservedAddons
			s.LoadBalancerAddress = old.LoadBalancerAddress
			s.ServiceAccountIssuer = old.ServiceAccountIssuer
		},
		BeforeDelete: beforeTenantDelete,
		Derive: func(t *cloudv1.Tenant) {
			if t.Metadata.DeletionTimestamp != nil {
				t.Status.Phase = cloudv1.PhaseRemoving
			}
		},
	}
}

func redactTenant(s *cloudv1.TenantSpec) {
	s.ConfigPatches = redactPatches(s.ConfigPatches)
	s.Addons = redactAddons(s.Addons)
	if s.Plugins.CNI.Values != "" {
		s.Plugins.CNI.Values = cloudv1.Redacted
	}
}

func defaultTenant(_ context.Context, c *tenantChange) error {
	version := cloudv1.DefaultTalosVersion
	if c.Old == nil {
		c.New.Status.Phase = cloudv1.PhaseForming
		c.New.Spec.DiskEncryption = cmp.Or(c.New.Spec.DiskEncryption, cloudv1.DiskEncryptionLUKS2)
	} else {
		c.New.Spec.DiskEncryption = cmp.Or(c.New.Spec.DiskEncryption, c.Old.Spec.DiskEncryption)
		// Reapplying a manifest must not upgrade the cluster just because the default changed.
		version = c.Old.Spec.TalosVersion
		c.New.Spec.ConfigPatches = restorePatches(c.New.Spec.ConfigPatches, c.Old.Spec.ConfigPatches)
		c.New.Spec.Addons = restoreAddons(c.New.Spec.Addons, c.Old.Spec.Addons)
		if values := &c.New.Spec.Plugins.CNI.Values; *values == cloudv1.Redacted {
			*values = cmp.Or(c.Old.Spec.Plugins.CNI.Values, *values)
		}
	}
	c.New.Spec.TalosVersion = cmp.Or(c.New.Spec.TalosVersion, version)
	c.New.Status.Customized = cloud.Customized(c.New)
	if c.Old != nil {
		cloud.KeepTenantContract(c.New, c.Old)
	}
	return nil
}

// checkResume refuses to resume a tenant whose cluster is newer than the database. Otherwise,
// an update that omits spec.paused would enforce a backup that nobody has reviewed.
func checkResume(c *tenantChange) error {
	if !c.Old.Spec.Paused || c.New.Spec.Paused {
		return nil
	}
	s, err := cluster.Read(c.Tx, c.Name)
	if err != nil {
		return fmt.Errorf("read tenant %s: %w", c.Name, err)
	}
	if !s.Sequence.RolledBack {
		return nil
	}
	return rest.Conflict("spec.paused must stay true, because the cluster of tenant %s is newer than the server's database; %s",
		c.Name, differences.Hint(meta.ObjectReference{Kind: "Tenant", Name: c.Name}))
}

func (v validator) tenant(c *tenantChange) (field.ErrorList, error) {
	change := cloud.TenantChange{New: c.New, Old: c.Old}
	if c.Old != nil {
		if err := checkResume(c); err != nil {
			return nil, err
		}
		t, err := loadTenant(c.Tx, c.Name)
		if err != nil {
			return nil, err
		}
		growth := patchBytes(c.New.Spec.ConfigPatches) - patchBytes(c.Old.Spec.ConfigPatches)
		if err := t.checkPatchBytes(growth); err != nil {
			return nil, err
		}
		change.Groups = t.groups
		change.Patches = t.patches
		change.Machines = t.machines
	}
	if vip := c.New.Spec.ControlPlaneVIP; vip != "" {
		var err error
		if change.VIPUser, err = hostUser(c.Tx, vip, "", func(*cloud.Machine) bool { return false }); err != nil {
			return nil, err
		}
	}
	if errs := append(change.Validate(v.rulesIn(c.Tx)), validateAddons(c)...); len(errs) > 0 {
		return errs, nil
	}
	before := tenantSnapshot{tenant: c.Old, groups: change.Groups, patches: change.Patches, machines: change.Machines}
	after := before
	after.tenant = c.New
	if errs, err := v.validatePatchedAddresses(c.Tx, before, after, field.NewPath("spec", "configPatches")); err != nil || len(errs) > 0 {
		return errs, err
	}
	if errs := v.admitCustomization(c, change); len(errs) > 0 {
		return errs, nil
	}
	return v.validateNewImages(c.Tx, before, after, field.NewPath("spec")), v.warnOfVMImages(c, change)
}

// beforeTenantDelete records the keepCluster flag. Only the first delete request can set it, because
// a teardown that has begun may already have reset machines.
func beforeTenantDelete(_ context.Context, c *tenantChange) error {
	switch {
	case !c.Flags[flagKeepCluster] || cloud.KeepsCluster(c.Old):
		return nil
	case c.Old.Deleting():
		return rest.Conflict("cannot keep the cluster of tenant %q: it is already being deleted, and its machines are being reset", c.Name)
	}
	switch restore, err := cloud.ActiveRestore(c.Tx, c.Name); {
	case err != nil:
		return err
	case restore != nil:
		// The restore may have wiped etcd, and the snapshots are deleted with the tenant.
		return rest.Conflict("cannot keep the cluster of tenant %q: %s", c.Name, restoreInProgress(restore))
	}
	t := *c.Old
	t.Annotations = labels.Merge(t.Annotations, labels.Set{cloudv1.AnnotationKeepCluster: "true"})
	return cloud.Tenants.Update(c.Tx, &t)
}

func afterTenantWrite(ctx context.Context, c *tenantChange) error {
	if c.Old == nil {
		return nil
	}
	return invalidateReady(ctx, c)
}

// invalidateReady clears the tenant's Ready conditions if c changes what its machines should run.
// Doing so in the same transaction keeps a client that then waits from seeing a stale Ready.
func invalidateReady[S, T any](_ context.Context, c *resource.Change[S, T]) error {
	if !affectsMachines(c) {
		return nil
	}
	tenant := cmp.Or(c.Parent, c.Name) // a change to the tenant itself has no parent
	return cloud.InvalidateReady(audit.Unrecorded(c.Tx.Tx), tenant)
}

func affectsMachines[S, T any](c *resource.Change[S, T]) bool {
	if c.Old == nil || c.Removed {
		return true
	}
	specChanged := c.Old.Generation != c.New.Generation
	deletionStarted := c.Old.Deleting() != c.New.Deleting()
	replaceChanged := c.Old.Annotations[cloudv1.AnnotationReplaceMachines] != c.New.Annotations[cloudv1.AnnotationReplaceMachines]
	return specChanged || deletionStarted || replaceChanged
}
