package volumes

import (
	"errors"
	"fmt"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
)

// Reasons of the Ready condition.
const (
	reasonAttaching       = "Attaching"
	reasonDetaching       = "Detaching"
	reasonGrowing         = "Growing"
	reasonMoving          = "Moving"
	reasonDeleting        = "Deleting"
	reasonResizeBlocked   = "ResizeBlocked"
	reasonUnschedulable   = "Unschedulable"
	reasonMoveFailed      = "MoveFailed"
	reasonHostUnreachable = "HostUnreachable"
	reasonHostError       = "HostError"
	reasonDamaged         = "Damaged"
	reasonDiffers         = "Differs"
	reasonNotRestored     = "NotRestored"
	reasonPoolNotReady    = "StoragePoolNotReady"
	reasonLost            = "Lost"
)

// Moving reports whether v is being moved, or waits only for its turn.
func Moving(v *atlas.Volume) bool {
	return atlas.ReadyCondition(v.Status.Readiness).Reason == reasonMoving
}

// Damaged reports whether the host of v has found a fault in it.
func Damaged(v *atlas.Volume) bool {
	return atlas.ReadyCondition(v.Status.Readiness).Reason == reasonDamaged
}

// action is a request to a host, except for doFinalize.
type action int

const (
	doNothing action = iota
	doCreate
	doGrow
	doPublish // replace the manifest
	doCopy    // to another storage pool, or cancel that
	doExport
	doReceive
	doActivate
	doDelete
	doFinalize // remove the record
)

// step is what to do next with a volume, and its readiness meanwhile. The zero step leaves the readiness
// as it is, and tries again soon.
type step struct {
	ready, stalled  bool
	reason, message string
	action          action
	host            string
	// pool is the target of doCreate or doCopy, as the host names it.
	pool string
	// awaitsErasure is set if the message should say what the erasure in the former pool waits for.
	awaitsErasure bool
}

func waiting(reason, format string, args ...any) step {
	return step{reason: reason, message: fmt.Sprintf(format, args...)}
}

func stalled(reason, format string, args ...any) step {
	s := waiting(reason, format, args...)
	s.stalled = true
	return s
}

func unreachable(host string) step {
	return waiting(reasonHostUnreachable, `host %[1]s is unreachable; if it is permanently lost, power it off and run "freehold delete host %[1]s --force"`, host)
}

func (s step) send(a action, host string) step {
	s.action, s.host = a, host
	return s
}

func (s step) copyTo(pool, host string) step {
	s.pool = pool
	return s.send(doCopy, host)
}

// lacksKey reports whether err may only mean that the host has yet to get the key of a shared pool.
func (s step) lacksKey(err error) bool {
	needsKey := s.action == doCreate || s.action == doCopy
	return needsKey && s.pool != "" && metal.ErrorCode(err) == metalv1.CodeUnavailable
}

// failed returns the step that reports the failure of the request of s. Its message is the same for each repetition.
func (s step) failed(err error) step {
	rejection, rejected := errors.AsType[*metal.Error](err)
	switch {
	case s.ready || !rejected || rejection.Code == metalv1.CodeStaleFence:
		return s
	case s.lacksKey(err):
		return waiting(s.reason, "%s: %s", s.message, rejection.Message)
	case rejection.Code == metalv1.CodeInsufficientCapacity && s.action == doGrow:
		return growthBlocked(s.host)
	case rejection.Code == metalv1.CodeInsufficientCapacity:
		return cannotStore(s.host, "insufficient disk space")
	}
	return hostError(s.host, err)
}

func hostError(host string, err error) step {
	rejection, rejected := errors.AsType[*metal.Error](err)
	switch {
	case !rejected:
		return waiting(reasonHostError, "host %s does not respond to requests for the volume; see its log", host)
	case rejection.Code == metalv1.CodeInternal || rejection.Code == "": // the text may contain a request ID
		return waiting(reasonHostError, "host %s returned HTTP %d; see its log", host, rejection.StatusCode)
	}
	return waiting(reasonHostError, "host %s: %s", host, rejection.Message)
}

func protectedDeletion() step {
	return stalled(reasonDeleting, "the volume has turned out to be protected; to erase it, remove its annotation %s; "+
		"to keep it, remove its finalizer by force and adopt it again", meta.AnnotationProtected)
}

func isProtected(v *atlas.Volume) bool { return meta.Protected(v.Annotations) }

func growthBlocked(host string) step {
	return stalled(reasonResizeBlocked, "the new size does not fit on host %s; free space there, migrate the volume's VM, or revert spec.sizeMiB", host)
}

func cannotStore(host, obstacle string) step {
	return stalled(reasonUnschedulable,
		"host %s cannot take the volume: %s; correct that, detach the volume, or migrate the VM unless it is new", host, obstacle)
}

// report sets the conditions in status.
func (s step) report(status *atlasv1.VolumeStatus, generation int64) {
	if !s.ready && s.reason == "" {
		return
	}
	r := &status.Readiness
	r.ObservedGeneration = generation
	r.Conditions = slices.Clone(r.Conditions)
	atlas.SetCondition(r, meta.ConditionReady, s.ready, s.reason, s.message)
	if s.stalled {
		atlas.SetCondition(r, meta.ConditionStalled, true, s.reason, s.message)
	} else {
		atlas.RemoveCondition(r, meta.ConditionStalled)
	}
}

// clearReady keeps v from appearing ready between a change and the controller's next step.
func clearReady(v *atlas.Volume, reason, message string) {
	if atlas.IsTrue(v.Status.Readiness, meta.ConditionReady) {
		step{reason: reason, message: message}.report(&v.Status, v.Status.ObservedGeneration)
	}
}
