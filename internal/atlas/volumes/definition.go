// Package volumes defines the Volume kind. Its controller creates, grows, moves and
// deletes volumes on hosts. Package vms attaches them; see [Set].
package volumes

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

const kind = "Volume"

type change = resource.Change[atlasv1.VolumeSpec, atlasv1.VolumeStatus]

var (
	verbs    = []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate, meta.VerbUpdate, meta.VerbPatch, meta.VerbDelete}
	specPath = field.NewPath("spec")
)

// Definition defines the Volume kind.
func Definition() *resource.Definition[atlasv1.VolumeSpec, atlasv1.VolumeStatus] {
	return &resource.Definition[atlasv1.VolumeSpec, atlasv1.VolumeStatus]{
		Info: &resource.Info{
			Kind: kind, Singular: "volume", Plural: "volumes", ShortNames: []string{"vol"},
			Description: "A volume is a disk that exists before its VM and outlives it.",
			Loss:        "its data is erased",
			Storage:     atlas.Volumes.Kind, Verbs: verbs, Finalizers: []string{atlasv1.Finalizer},
			Manifests: meta.ManifestRules{Exported: true, Order: -3, OwnerLabel: atlasv1.LabelOwner},
			Health: summary.Rules{
				reasonHostUnreachable: meta.HealthFailing, reasonHostError: meta.HealthFailing, reasonNotRestored: meta.HealthWarning,
				reasonPoolNotReady: meta.HealthFailing,
			},
			ManagedAnnotations: []string{atlasv1.AnnotationAwaitsRestore, atlasv1.AnnotationOriginalUID, atlasv1.AnnotationCopyOf},
			Columns: []meta.Column{
				{Name: "STATE", JSONPath: "{.status.state}"},
				{Name: "READY", JSONPath: `{.status.conditions[?(@.type=="Ready")].status}`},
				{Name: "SIZE", JSONPath: "{.spec.sizeMiB}", Format: meta.FormatMebibytes},
				{Name: "VM", JSONPath: "{.status.virtualMachine}"},
				{Name: "HOST", JSONPath: "{.status.host}"},
				{Name: "POOL", JSONPath: "{.spec.storagePool}"},
				{Name: "CLAIM", JSONPath: `{.metadata.annotations.freehold\.dev/claim}`, Wide: true},
				{Name: "USED", JSONPath: "{.status.usedMiB}", Format: meta.FormatMebibytes, Wide: true},
				{Name: "DEVICE", JSONPath: "{.status.device}", Wide: true},
				{Name: "MESSAGE", JSONPath: `{.status.conditions[?(@.type=="Ready")].message}`, Wide: true},
			},
		},
		Default:      setDefaults,
		Validate:     validate,
		BeforeDelete: beforeDelete,
		AfterWrite:   func(_ context.Context, c *change) error { return atlas.RefreshVolumeHosts(c.Tx, c.New) },
		Cascade:      cascade,
		Summarize:    summarize,
		Derive:       func(v *atlasv1.Volume) { v.Status.Device = metalv1.VolumeDevicePrefix + v.Metadata.Name },
		Join:         joinDevice,
		Export: func(_ store.Reader, _ *atlas.Volume, e *resource.Export) error {
			e.Notes = append(e.Notes, "the data is left out; another server would create an empty volume")
			return nil
		},
	}
}

// joinDevice shows the device name that the volume's VM has chosen.
func joinDevice(r store.Reader, v *atlasv1.Volume) error {
	users, err := atlas.VolumeUsers(r, v.Metadata.Name)
	if len(users) > 0 {
		v.Status.Device = metalv1.VolumeDevicePrefix + atlas.DeviceName(*atlas.Attachment(&users[0].Spec, v.Metadata.Name))
	}
	return err
}

func setDefaults(_ context.Context, c *change) error {
	spec := &c.New.Spec
	if c.Old != nil {
		spec.StoragePool = cmp.Or(spec.StoragePool, c.Old.Spec.StoragePool)
		if spec.SizeMiB > c.Old.Spec.SizeMiB && c.Old.Status.ID != "" {
			clearReady(c.New, reasonGrowing, "waiting to apply the new size")
		}
		if spec.StoragePool != c.Old.Spec.StoragePool && c.Old.Status.ID != "" {
			c.New.Status.StoragePool = atlas.DataPool(c.Old)
			clearReady(c.New, reasonMoving, "waiting to move the volume to another storage pool")
		}
		return nil
	}
	spec.StoragePool = cmp.Or(spec.StoragePool, atlasv1.DefaultStoragePool)
	c.New.Status = atlasv1.VolumeStatus{State: atlasv1.VolumeUnallocated}
	step{ready: true}.report(&c.New.Status, 1)
	return nil
}

func validate(c *change) (errs field.ErrorList, _ error) {
	spec := c.New.Spec
	sizePath, poolPath := specPath.Child("sizeMiB"), specPath.Child("storagePool")
	if spec.SizeMiB < metalv1.MinDiskMiB || spec.SizeMiB > metalv1.MaxDiskMiB {
		detail := fmt.Sprintf("must be between %s and %s", atlas.FormatMiB(metalv1.MinDiskMiB), atlas.FormatMiB(metalv1.MaxDiskMiB))
		errs = append(errs, field.Invalid(sizePath, spec.SizeMiB, detail))
	}
	if c.Old == nil || spec.StoragePool != c.Old.Spec.StoragePool {
		exists, err := poolExists(c.Tx, spec.StoragePool)
		if !exists {
			return append(errs, field.NotFound(poolPath, resource.Truncate(spec.StoragePool))), err
		}
	}
	if c.Old == nil {
		return errs, checkNotUnknown(c.Tx, c.New.Name)
	}
	switch refusal, err := refusePoolChange(c); {
	case err != nil:
		return nil, err
	case refusal != "":
		errs = append(errs, field.Forbidden(poolPath, refusal))
	}
	// Growth that no host has accepted can still be taken back.
	floor := c.Old.Status.SizeMiB
	if spec.SizeMiB < min(floor, c.Old.Spec.SizeMiB) {
		errs = append(errs, field.Invalid(sizePath, spec.SizeMiB, fmt.Sprintf("must be at least %s: a volume cannot shrink", atlas.FormatMiB(floor))))
	}
	return errs, nil
}

func poolExists(r store.Reader, name string) (bool, error) {
	pool, err := atlas.LookupPool(r, name)
	return err == nil && !pool.Missing, err
}

// refusePoolChange returns why an update must not change the volume's pool, or "". A change can always be reverted.
func refusePoolChange(c *change) (string, error) {
	pool := c.New.Spec.StoragePool
	if pool == c.Old.Spec.StoragePool || pool == atlas.DataPool(c.Old) {
		return "", nil
	}
	users, err := atlas.VolumeUsers(c.Tx, c.Name)
	if err != nil {
		return "", fmt.Errorf("find the VM of volume %s: %w", c.Name, err)
	}
	holder := c.Old.Status.VirtualMachine
	if len(users) > 0 {
		holder = users[0].Name
	}
	switch {
	case holder != "":
		return fmt.Sprintf("cannot be changed while virtual machine %q has the volume; detach it first", holder), nil
	case c.Old.Status.State == atlasv1.VolumeLost:
		return "cannot be changed while the volume is Lost", nil
	}
	return "", nil
}

// checkNotUnknown returns a conflict if a host has an unknown volume with the name of a new one. Applying
// a manifest after a restore would otherwise put an empty volume in its place.
func checkNotUnknown(r store.Reader, name string) error {
	all, _, err := atlas.Hosts.List(r, store.Query{})
	if err != nil {
		return fmt.Errorf("list hosts: %w", err)
	}
	other := findNamesake(all, name)
	if other.Name != "" {
		return rest.Conflict("host %s already has a volume named %q; %s", other.Parent, name, differences.Hint(other))
	}
	return nil
}

// findNamesake returns an unknown volume that was created under name, if there is one.
func findNamesake(all []*atlas.Host, name string) meta.ObjectReference {
	for _, h := range all {
		for _, u := range h.Status.UnknownVolumes {
			if atlas.DerivesFrom(u.ID, name) {
				return atlas.UnknownVolumeReference(h.Name, u.ID)
			}
		}
	}
	return meta.ObjectReference{}
}

func beforeDelete(_ context.Context, c *change) error {
	users, err := atlas.VolumeUsers(c.Tx, c.Name)
	switch {
	case err != nil:
		return fmt.Errorf("find the VM of volume %s: %w", c.Name, err)
	case c.Old.Status.State == atlasv1.VolumeLost:
	case len(users) > 0:
		return rest.InUse(atlas.Users("VirtualMachine", users[0].Name),
			"cannot delete volume %q: in use by virtual machine %q; detach it first", c.Name, users[0].Name)
	case c.Old.Status.VirtualMachine != "":
		if err := checkHolderGone(c.Tx, c.Old); err != nil {
			return err
		}
	}
	// Deletion does not change the generation, so a client could not tell that Stalled is out of date.
	v := *c.Old
	v.Status.Conditions = slices.Clone(v.Status.Conditions)
	atlas.RemoveCondition(&v.Status.Readiness, meta.ConditionStalled)
	clearReady(&v, reasonDeleting, "waiting to delete the volume")
	return atlas.Volumes.Update(c.Tx, &v)
}

// checkHolderGone returns an error unless the VM in the status of v has been deleted, which the status shows
// a moment later.
func checkHolderGone(r store.Reader, v *atlas.Volume) error {
	holder := v.Status.VirtualMachine
	vm, vmErr := atlas.Lookup(r, atlas.VMs, holder)
	host, hostErr := atlas.Lookup(r, atlas.Hosts, v.Status.Host)
	if err := cmp.Or(vmErr, hostErr); err != nil {
		return fmt.Errorf("find the VM of volume %s: %w", v.Name, err)
	}
	unknown := host != nil && slices.ContainsFunc(host.Status.UnknownVMs, func(u atlasv1.UnknownVM) bool { return u.ID == holder })
	if vm != nil || unknown {
		return rest.InUse(atlas.Users("VirtualMachine", holder), "cannot delete volume %q: virtual machine %q has not released it yet", v.Name, holder)
	}
	return nil
}

// cascade lists the volumes on hosts that are removed by force.
func cascade(r store.Reader, lost resource.Losses) (list []meta.Consequence, _ error) {
	for _, host := range lost.Of("Host") {
		found, err := atlas.FindVolumes(r, atlas.ByHost, host.Name)
		if err != nil {
			return nil, err
		}
		for _, v := range found {
			keeper := v.Status.Host
			if move := v.Status.Move; move != nil && move.Committed {
				keeper = move.Destination
			}
			if keeper != host.Name {
				continue
			}
			pool, err := atlas.LookupPool(r, atlas.DataPool(v))
			if err != nil {
				return nil, err
			}
			message := "it becomes Lost, with its data, unless the host joins again or another host has it"
			if pool.Shared {
				message = "it becomes Lost until the host joins again; its data stays in storage pool " + pool.Name
			}
			list = append(list, meta.Consequence{Effect: meta.EffectAbandon, Kind: kind, Name: v.Name, Message: message})
		}
	}
	return list, nil
}

func summarize(v *atlasv1.Volume, s *meta.Summary) {
	s.Host = v.Status.Host
	atlas.SummarizeProgress(v.Status.Progress, s)
	if s.Health == meta.HealthHealthy {
		s.Reason = string(v.Status.State)
		if v.Status.State != atlasv1.VolumeAttached {
			s.Health = meta.HealthIdle
		}
	}
	if cause := v.Metadata.Annotations[atlasv1.AnnotationUnclaimed]; cause != "" && v.Status.VirtualMachine == "" {
		message := cause + "; delete the volume if its data is no longer needed"
		summary.Raise(s, meta.HealthWarning, meta.Condition{Reason: "Unclaimed", Message: message, LastTransitionTime: s.UpdatedAt})
	}
}
