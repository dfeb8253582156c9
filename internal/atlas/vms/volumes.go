package vms

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/snapshots"
	"freehold.dev/freehold/internal/atlas/volumes"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

func validateVolumes(list []atlasv1.VolumeAttachment) (errs field.ErrorList) {
	path := specPath.Child("volumes")
	if len(list) > metalv1.MaxVolumes {
		return field.ErrorList{field.TooMany(path, len(list), metalv1.MaxVolumes)}
	}
	for i, a := range list {
		switch {
		case a.Name == "":
			errs = append(errs, field.Required(path.Index(i).Child("name"), ""))
		case slices.ContainsFunc(list[:i], func(b atlasv1.VolumeAttachment) bool { return b.Name == a.Name }):
			errs = append(errs, field.Duplicate(path.Index(i).Child("name"), resource.Truncate(a.Name)))
		case slices.ContainsFunc(list[:i], func(b atlasv1.VolumeAttachment) bool { return atlas.DeviceName(b) == atlas.DeviceName(a) }):
			errs = append(errs, field.Duplicate(path.Index(i).Child("deviceName"), resource.Truncate(atlas.DeviceName(a))))
		case a.DeviceName != "":
			errs = append(errs, invalid(path.Index(i).Child("deviceName"), a.DeviceName, validation.IsDNS1123Label(a.DeviceName))...)
		}
	}
	return errs
}

// keepDeviceNames fills in the device names that an update of old omits.
func keepDeviceNames(s, old *atlasv1.VirtualMachineSpec) {
	s.Volumes = slices.Clone(s.Volumes)
	for i, a := range s.Volumes {
		if before := atlas.Attachment(old, a.Name); before != nil {
			s.Volumes[i].DeviceName = cmp.Or(a.DeviceName, before.DeviceName)
		}
	}
}

// validateAttached checks what a change does to the volumes that old has.
func validateAttached(r store.Reader, old *atlas.VM, s *atlasv1.VirtualMachineSpec) (errs field.ErrorList, _ error) {
	forbid := func(format string, args ...any) {
		errs = append(errs, field.Forbidden(specPath.Child("volumes"), fmt.Sprintf(format, args...)))
	}
	for _, before := range old.Spec.Volumes {
		if after := atlas.Attachment(s, before.Name); after != nil {
			if atlas.DeviceName(*after) != atlas.DeviceName(before) {
				forbid("the deviceName of volume %s cannot be changed; detach the volume first", before.Name)
			}
			continue
		}
		switch names, err := snapshots.Including(r, old, before.Name); {
		case err != nil:
			return nil, err
		case old.Status.Restore != "":
			forbid("volume %s cannot be detached during restore %s; wait for that, or delete it", before.Name, old.Status.Restore)
		case len(names) > 0:
			forbid(`volume %s cannot be detached while snapshots include it; first run "freehold delete vm-snapshot %s"`, before.Name, strings.Join(names, " "))
		}
	}
	return errs, nil
}

func awaitVolume(w *volumes.Wait) verdict {
	return verdict{reason: reasonVolumeNotReady, message: w.Message, stalled: w.Stalled, progress: w.Progress, pace: paceFast}
}

// awaitFirstVolume handles a new VM that waits for a volume. One that cannot arrive counts as a refusal by the host.
func (r *run) awaitFirstVolume(ctx context.Context, w *volumes.Wait) (verdict, error) {
	v := awaitVolume(w)
	if !w.Refused {
		return v, nil
	}
	v.createFailed = true
	// Stall only once relocate has had the chance to find another host.
	refused := meta.FindCondition(r.stored.Conditions, conditionRefused)
	v.stalled = refused != nil && time.Since(refused.LastTransitionTime) >= relocateAfter
	return v, r.relocate(ctx, v)
}

// boots reports whether a starts the guest's operating system.
func boots(a action, d *metalv1.Desired) bool {
	return a == doRestart || (a == doPower && d.Power == metalv1.PowerStopped)
}

func lacksVolume(spec *atlasv1.VirtualMachineSpec, d *metalv1.Desired) bool {
	attached := attachedNames(spec, d)
	return slices.ContainsFunc(spec.Volumes, func(a atlasv1.VolumeAttachment) bool { return !slices.Contains(attached, a.Name) })
}

// readinessWithVolumes is like readinessOf for a VM that may wait for a volume to boot, or to be Ready.
func readinessWithVolumes(vm *atlas.VM, seen *metalv1.VM, toBoot, toBeReady *volumes.Wait) verdict {
	v := readinessOf(vm, seen)
	switch {
	case toBoot != nil && seen.Observed.Error == nil:
		v = awaitVolume(toBoot)
		v.message = "the guest boots once it has all of spec.volumes; " + v.message
	case toBeReady != nil && (v.ready || v.reason == reasonBootFailed):
		v = awaitVolume(toBeReady)
	}
	return v
}

func (r *run) loadVolumes(ctx context.Context) (set *volumes.Set, err error) {
	err = r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		set, err = volumes.Of(view, r.vm)
		return err
	})
	return set, err
}

// setVolumes replaces the VM's volumes on its host. It returns a refusal as a wait, which does not hold up
// the rest of the spec.
func (r *run) setVolumes(ctx context.Context, seen *metalv1.VM, list []metalv1.VolumeAttachment) (*metalv1.VM, *volumes.Wait, error) {
	changed, err := fromHost(r.client.SetVolumes(ctx, r.id, list))
	code := metal.ErrorCode(err)
	if code != "" && code != metalv1.CodeStaleFence {
		return seen, &volumes.Wait{Message: r.failed(err).message}, nil
	}
	return changed, nil, err
}

// attachedNames returns the sorted names of the volumes that a host has accepted for a VM.
func attachedNames(spec *atlasv1.VirtualMachineSpec, d *metalv1.Desired) (names []string) {
	for _, a := range d.Volumes {
		names = append(names, atlas.AttachmentOf(spec, a).Name)
	}
	return atlas.Union(names)
}

// describeDetached returns the end of a description with the volumes that applying spec would detach, or "".
func describeDetached(spec *atlasv1.VirtualMachineSpec, d *metalv1.Desired) string {
	kept := atlas.VolumeNames(spec)
	detached := slices.DeleteFunc(attachedNames(spec, d), func(name string) bool { return slices.Contains(kept, name) })
	if len(detached) == 0 {
		return ""
	}
	return "; these volumes are detached, and keep their data: " + strings.Join(detached, ", ")
}

// wakeUsers queues the VMs that name a volume. One that is releasing it polls.
func (c *Controller) wakeUsers(ctx context.Context, volume string) (reconcile.Result, error) {
	return reconcile.Result{}, c.cfg.Store.View(ctx, func(r store.Reader) error {
		users, err := atlas.VolumeUsers(r, volume)
		for _, vm := range users {
			c.wakeVM(vm.Name)
		}
		return err
	})
}
