package atlas

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
)

const attachmentPollInterval = 500 * time.Millisecond

// forSize waits until a volume has the size in its spec, and prints it. It does nothing without --wait.
func (w *waiter) forSize(ctx context.Context, t resource.Target, sizeMiB int64) error {
	if !w.enabled {
		return nil
	}
	var s atlasv1.VolumeStatus
	if err := w.until(ctx, t, resource.Ready, &s); err != nil {
		return err
	}
	w.Printf("%s has %s\n", t, formatBytes(cmp.Or(s.SizeMiB, sizeMiB)<<20))
	if s.State == atlasv1.VolumeAttached {
		w.Notef("To use new space, grow the file system on %s in VM %s.\n", s.Device, s.VirtualMachine)
	}
	return nil
}

// forMove waits until the volume t is in pool. It does nothing without --wait.
func (w *waiter) forMove(ctx context.Context, t resource.Target, pool string) error {
	if !w.enabled {
		return nil
	}
	var s atlasv1.VolumeStatus
	if err := w.until(ctx, t, resource.Ready, &s); err != nil {
		return err
	}
	// A volume that no host has created yet has no pool in its status.
	if s.StoragePool != "" && s.StoragePool != pool {
		return fmt.Errorf("the move was canceled, and %s is in storage pool %s", t, s.StoragePool)
	}
	w.Printf("%s is in storage pool %s\n", t, pool)
	return nil
}

// forAttachment waits until vm has the volume t, and prints its path. It does nothing without --wait.
func (w *waiter) forAttachment(ctx context.Context, t resource.Target, vm string) error {
	if !w.enabled {
		return nil
	}
	a, err := w.followAttachment(ctx, t.Name, vm, attachment.assessAttach)
	if err != nil {
		return fmt.Errorf("wait for %s: %w", t, err)
	}
	w.Printf("%s is attached to VM %s at %s\n", t, vm, a.volume.Status.Device)
	return nil
}

// forDetachment waits until vm has released the volume t. It does nothing without --wait.
func (w *waiter) forDetachment(ctx context.Context, t resource.Target, vm string) error {
	if !w.enabled {
		return nil
	}
	if _, err := w.followAttachment(ctx, t.Name, vm, attachment.assessDetach); err != nil {
		return fmt.Errorf("wait for %s: %w", t, err)
	}
	w.Printf("%s is detached\n", t)
	return nil
}

// followAttachment shows the progress on standard error until assess is done or fails.
func (w *waiter) followAttachment(ctx context.Context, volume, vm string, assess func(attachment) assessment) (attachment, error) {
	c, err := w.Client()
	if err != nil {
		return attachment{}, err
	}
	ctx, cancel := cmdutil.WithTimeout(ctx, w.timeout)
	defer cancel()
	display := w.newDisplay()
	defer display.clear()
	var s assessment
	for {
		a, err := readAttachment(ctx, c, volume, vm)
		switch {
		case err == nil:
			s = assess(a)
		case ctx.Err() != nil: // Sleep returns the cause
		case isOutage(err):
			s = assessment{message: "waiting for the server: " + err.Error()}
		default:
			return a, err
		}
		if s.done || s.err != nil {
			return a, s.err
		}
		display.show(s.message, s.progress)
		if err := cmdutil.Sleep(ctx, attachmentPollInterval); err != nil {
			return a, fmt.Errorf("%w: %s", err, cmp.Or(s.message, "the change continues on the server"))
		}
	}
}

func isOutage(err error) bool {
	if e, ok := errors.AsType[*client.Error](err); ok {
		return e.Code >= http.StatusInternalServerError
	}
	return client.IsConnect(err)
}

// attachment is a volume and a VM. Neither one's Ready condition shows the outcome of attaching or
// detaching: the volume's generation does not change, and the VM can be unready for other reasons.
type attachment struct {
	volume *atlasv1.Volume
	vm     *atlasv1.VirtualMachine // the zero value if the VM is gone
}

// readAttachment reads the VM first, so that the volume's status is at least as recent.
func readAttachment(ctx context.Context, c *client.Client, volume, vm string) (a attachment, err error) {
	a.vm, err = client.VirtualMachines(c).Get(ctx, vm)
	if client.IsNotFound(err) {
		a.vm = &atlasv1.VirtualMachine{}
	} else if err != nil {
		return a, err
	}
	a.volume, err = client.Volumes(c).Get(ctx, volume)
	return a, err
}

func (a attachment) assessAttach() assessment {
	name, volume, vm := a.volume.Metadata.Name, a.volume.Status, a.vm.Status
	applied := slices.Contains(vm.Volumes, name) && conditionOf(vm.Readiness, meta.ConditionReady).Reason != meta.ReasonReconciling
	attached := volume.State == atlasv1.VolumeAttached && volume.VirtualMachine == a.vm.Metadata.Name
	volumeStall := conditionOf(volume.Readiness, meta.ConditionStalled)
	vmStall := conditionOf(vm.Readiness, meta.ConditionStalled)
	vmIsOnHost := vm.ID != "" && vm.State != atlasv1.StateLost
	switch {
	case !listsVolume(a.vm, name):
		return assessment{err: errors.New("the attachment was canceled")}
	case vm.ObservedGeneration < a.vm.Metadata.Generation || volume.ObservedGeneration < a.volume.Metadata.Generation:
		return assessment{}
	case volumeStall.Status == meta.ConditionTrue && volumeStall.Reason != "ResizeBlocked":
		return assessment{err: errors.New(volumeStall.Message)}
	case vmStall.Status == meta.ConditionTrue && !vmIsOnHost:
		return assessment{err: fmt.Errorf("VM %s: %s", a.vm.Metadata.Name, vmStall.Message)}
	case applied && attached:
		return assessment{done: true}
	}
	return a.inProgress()
}

func (a attachment) assessDetach() assessment {
	name, volume, vm := a.volume.Metadata.Name, a.volume.Status, a.vm.Status
	hostListsIt := slices.Contains(vm.Volumes, name) && vm.State != atlasv1.StateLost
	held := volume.State == atlasv1.VolumeDetaching || (volume.VirtualMachine != "" && volume.VirtualMachine == a.vm.Metadata.Name)
	// The host may have attached the volume since the server last observed it.
	mayBeHeld := volume.State == atlasv1.VolumeAttaching && volume.VirtualMachine == ""
	switch {
	case listsVolume(a.vm, name):
		return assessment{err: errors.New("the detachment was canceled")}
	case vm.ObservedGeneration < a.vm.Metadata.Generation:
		return assessment{}
	case hostListsIt || held || mayBeHeld:
		return a.inProgress()
	}
	return assessment{done: true}
}

// inProgress reports what the volume waits for, or else what the VM does.
func (a attachment) inProgress() assessment {
	for _, r := range []meta.Readiness{a.volume.Status.Readiness, a.vm.Status.Readiness} {
		if c := conditionOf(r, meta.ConditionReady); c.Status != meta.ConditionTrue {
			return assessment{message: c.Message, progress: a.volume.Status.Progress}
		}
	}
	return assessment{}
}

// conditionOf returns the zero value if r lacks the condition.
func conditionOf(r meta.Readiness, conditionType string) meta.Condition {
	if c := meta.FindCondition(r.Conditions, conditionType); c != nil {
		return *c
	}
	return meta.Condition{}
}
