package cloud

import (
	"fmt"
	"time"
	"uuid"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// NewRotation returns a pending rotation of t that keeps what earlier ones have recorded about its secrets.
func NewRotation(t *Tenant, scope cloudv1.RotationRequest, by string, now time.Time) *cloudv1.Rotation {
	r := &cloudv1.Rotation{
		ID: uuid.New().String(), RotationRequest: scope, Phase: cloudv1.RotationPending,
		RequestedBy: by, RequestedAt: now.UTC().Truncate(time.Second),
	}
	if last := t.Status.Rotation; last != nil {
		r.SecretsDigest = last.SecretsDigest
		r.Retired = last.Retired
	}
	return r
}

// StartRotation records in t that a user has requested a rotation. It returns [ErrRefused] if t is
// being deleted, is paused, or has an active rotation.
func StartRotation(t *Tenant, scope cloudv1.RotationRequest, by string, now time.Time) error {
	switch {
	case t.Deleting():
		return Refusedf("tenant %q is being deleted", t.Name)
	case t.Status.Rotation.Active():
		return Refusedf(`the credentials of tenant %q are already being rotated; to follow that, run "freehold wait tenant/%[1]s"`, t.Name)
	case t.Spec.Paused:
		return Refusedf("tenant %q is paused; set spec.paused to false first", t.Name)
	}
	if !scope.Talos && !scope.Kubernetes {
		scope = cloudv1.RotationRequest{Talos: true, Kubernetes: true}
	}
	t.Status.Rotation = NewRotation(t, scope, by, now)
	return nil
}

// CancelRotation ends the rotation of t. It returns [ErrRefused] if there is none, or if machines may
// already use the new credentials.
func CancelRotation(t *Tenant, now time.Time) error {
	r := t.Status.Rotation
	if !r.Active() {
		return Refusedf("tenant %q has no rotation in progress", t.Name)
	}
	if !r.Cancelable() {
		return Refusedf("the rotation of tenant %q cannot be canceled, because its machines already use the new credentials; "+
			"to hold it, set spec.paused to true", t.Name)
	}
	r.Phase = cloudv1.RotationCanceled
	r.FinishedAt = new(now.UTC().Truncate(time.Second))
	r.AcceptedTalosCA = ""
	r.AcceptedKubernetesCA = ""
	return nil
}

// LastRotation returns the time from which backups have the rotated secrets of all the tenants. It returns
// the zero time while any rotation is active, so that a backup for each tenant does not displace all older ones.
func LastRotation(tenants []*Tenant) (last time.Time) {
	for _, t := range tenants {
		r := t.Status.Rotation
		if r.Active() {
			return time.Time{}
		}
		if r != nil && r.Phase == cloudv1.RotationComplete && !r.FinishedAt.Before(last) {
			last = r.FinishedAt.Add(time.Second) // FinishedAt is rounded down.
		}
	}
	return last
}

// AdoptRemedy returns the hint for a tenant whose cluster has other credentials than the server.
func AdoptRemedy(tenant string) string {
	return fmt.Sprintf(`run "freehold rotate tenant %s --adopt"`, tenant)
}

// AdoptTalosRemedy is like [AdoptRemedy] for a cluster whose Talos CA has changed.
func AdoptTalosRemedy(tenant string) string {
	return fmt.Sprintf(`run "freehold rotate tenant %s --adopt --talosconfig FILE" with a talosconfig of the new CA`, tenant)
}
