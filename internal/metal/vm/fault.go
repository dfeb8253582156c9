package vm

import (
	"context"
	"errors"
	"maps"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/retry"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/network"
)

// StatusAfterFailure returns the status to store after action failed with err. Transient errors,
// such as a download in progress or a cancellation, leave the status unchanged.
func StatusAfterFailure(r *Record, obs Observation, action Action, err error, now time.Time) Status {
	d := &decision{record: r, spec: r.Spec, status: r.Status, obs: obs, now: now.UTC()}
	if isTransient(action, r.Status.Checkpoint.StopDeadline != nil, err) {
		return d.status
	}
	if !r.Deleting() && obs.Instance.State == Absent {
		d.status.State = metalv1.StateFailed
	}
	fault := faultOf(action, err)
	delay := time.Duration(0)
	switch fault.Code {
	case metalv1.CodeImageContentConflict, metalv1.CodeImageIntegrityFailed, metalv1.CodeInvalidRequest:
		delay = MaxRetryDelay // a retry will probably fail the same way
	}
	if errors.Is(err, ErrStorageUnavailable) {
		delay = storageRetryInterval
	}
	if errors.Is(err, ErrVolumeBusy) {
		delay = unmountPollInterval
		if action == DoDetachVolumes { // other actions wait for an export, not for the agent
			d.status.Checkpoint.HadAgent = true
		}
	}
	if action == DoAdmit {
		d.status.Error = &fault // admission is retried at a fixed interval
		return d.status
	}
	d.fail(action, fault, delay)
	return d.status
}

func isTransient(action Action, stopping bool, err error) bool {
	switch action {
	case DoPinImage, DoPowerButton, DoInstallKeys:
		return true
	case DoResume:
		if stopping {
			return true
		}
	case DoLaunch:
		if errors.Is(err, ErrConflict) && !errors.Is(err, ErrUnsupportedHardware) {
			return true // the process already exists
		}
	}
	pending := errors.Is(err, image.ErrFetching) || errors.Is(err, ErrStoragePending)
	return pending || errors.Is(err, image.ErrShuttingDown) || errors.Is(err, context.Canceled)
}

// fail records a failed action and schedules its retry after delay, or with exponential backoff if
// delay is zero.
func (d *decision) fail(a Action, fault metalv1.Fault, delay time.Duration) {
	generation := d.record.Metadata.Generation
	recent := maps.Clone(d.status.Checkpoint.Failures)
	maps.DeleteFunc(recent, func(_ Action, f Failure) bool {
		return f.Generation != generation || d.now.Sub(f.RetryAt) >= backoffReset
	})
	count := min(recent[a].Count, 1<<10) + 1
	if delay == 0 {
		delay = retry.Delay(count, MinRetryDelay, MaxRetryDelay)
	}
	d.status.Error = &fault
	if recent == nil {
		recent = map[Action]Failure{}
	}
	recent[a] = Failure{Count: count, RetryAt: d.now.Add(delay), Generation: generation}
	d.status.Checkpoint.Failures = recent
}

// RetriesDiskChange reports whether the action a grows or attaches a disk, and has failed since the spec last changed.
func RetriesDiskChange(r *Record, a Action) bool {
	changesDisk := a == DoGrowDisk || a == DoGrowLiveDisk || a == DoAttachVolumes
	f, failed := r.Status.Checkpoint.Failures[a]
	return changesDisk && failed && f.Generation == r.Metadata.Generation
}

// faultOf converts err to a fault that is safe to show to clients.
func faultOf(action Action, err error) metalv1.Fault {
	var rejected *RejectedError
	var taken *network.ConflictError
	var filter *network.FilterError
	switch {
	case errors.As(err, &taken):
		return taken.Fault()
	case errors.As(err, &filter):
		return metalv1.Fault{Code: metalv1.CodeInternal, Message: "failed to " + action.String() + ": on the host, " + filter.Error()}
	case errors.As(err, &rejected) && errors.Is(err, ErrInsufficientCapacity):
		return metalv1.Fault{Code: metalv1.CodeInsufficientCapacity, Message: rejected.Message}
	case errors.Is(err, ErrInsufficientCapacity):
		return metalv1.Fault{Code: metalv1.CodeInsufficientCapacity, Message: "failed to " + action.String() + ": insufficient host capacity"}
	case errors.As(err, &rejected) && errors.Is(err, ErrUnsupportedHardware):
		return metalv1.Fault{Code: metalv1.CodeUnavailable, Message: "cannot start the virtual machine: " + rejected.Message}
	case errors.As(err, &rejected) && errors.Is(err, ErrStorageUnavailable):
		return metalv1.Fault{Code: metalv1.CodeUnavailable, Message: "cannot " + action.String() + ": " + rejected.Message}
	case errors.As(err, &rejected) && errors.Is(err, ErrVolumeBusy):
		return metalv1.Fault{Code: metalv1.CodeConflict, Message: rejected.Message}
	case errors.As(err, &rejected) && errors.Is(err, ErrVolumeUnusable):
		return metalv1.Fault{Code: metalv1.CodeInternal, Message: rejected.Message}
	case errors.As(err, &rejected) && action == DoLaunch:
		return metalv1.Fault{Code: metalv1.CodeInternal, Message: "failed to " + action.String() + ": " + rejected.Message}
	case errors.Is(err, image.ErrConflict):
		return metalv1.Fault{Code: metalv1.CodeImageContentConflict, Message: "the image ref already exists on this host with different content; use a new ref"}
	case errors.Is(err, image.ErrIntegrity):
		return metalv1.Fault{Code: metalv1.CodeImageIntegrityFailed, Message: err.Error()}
	case errors.Is(err, image.ErrTooLarge):
		return metalv1.Fault{Code: metalv1.CodeInvalidRequest, Message: "disk_mib is smaller than the image; increase the disk size"}
	case errors.Is(err, image.ErrNotBootable):
		return metalv1.Fault{Code: metalv1.CodeInvalidRequest, Message: image.ErrNotBootable.Error()}
	case errors.Is(err, network.ErrAddressInUse):
		return metalv1.Fault{Code: metalv1.CodeConflict, Message: "an address is already in use by another virtual machine on this host"}
	case errors.Is(err, network.ErrUplinkDown):
		return metalv1.Fault{Code: metalv1.CodeUnavailable, Message: network.ErrUplinkDown.Error()}
	case errors.Is(err, image.ErrUnavailable):
		return metalv1.Fault{Code: metalv1.CodeUnavailable, Message: err.Error()}
	case fsutil.IsFull(err) || errors.Is(err, store.ErrFull):
		return metalv1.Fault{Code: metalv1.CodeUnavailable, Message: "failed to " + action.String() + ": the host's disk is full"}
	}
	return metalv1.Fault{Code: metalv1.CodeInternal, Message: "failed to " + action.String() + "; retrying"}
}
