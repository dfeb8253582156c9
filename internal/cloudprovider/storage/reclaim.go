package storage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/cloudprovider"
	"freehold.dev/freehold/internal/kernel/store"
)

// annotationRestore identifies the tenant's latest etcd restore when the volume last had a claim.
const annotationRestore = "freehold.dev/claimed-after-restore"

// restoreGrace is how long a claim must outlast a restore before its deletion erases its volume. The snapshot
// may have been taken while the claim's namespace or owner was being deleted.
const restoreGrace = 10 * time.Minute

// reclaim carries out the reclaim policy of a PersistentVolume whose claim is gone.
func (r *run) reclaim(ctx context.Context, pv *corev1.PersistentVolume) error {
	if r.claimOf(pv) != nil || pv.Status.Phase == corev1.VolumeBound {
		return nil
	}
	dynamic := pv.Annotations[annotationProvisionedBy] == cloudv1.CSIDriver
	// The phase lags when a user clears the claim's UID in order to bind the volume again.
	released := pv.Status.Phase == corev1.VolumeReleased && pv.Spec.ClaimRef != nil && pv.Spec.ClaimRef.UID != ""
	erase := dynamic && released && pv.Spec.PersistentVolumeReclaimPolicy == corev1.PersistentVolumeReclaimDelete
	if erase {
		if err := r.erase(ctx, idOf(pv)); err != nil {
			return report(r.pass, pvs, pv, "VolumeFailedDelete", err)
		}
	}
	switch {
	case pv.DeletionTimestamp != nil:
		return removeFinalizer(ctx, r.pass, pvs, pv)
	case erase:
		if r.owned[idOf(pv)] == nil {
			message := fmt.Sprintf("nothing was erased, because the tenant has no volume %.64q; if the server was restored, a host may still have its data", idOf(pv))
			pvs.Event(r.pass, pv, corev1.EventTypeWarning, "VolumeMissing", message)
		}
		return pvs.Delete(ctx, r.pass, pv)
	}
	return nil
}

func (r *run) erase(ctx context.Context, id string) error {
	switch v := r.owned[id]; {
	case v == nil || v.Deleting():
		return nil
	case len(r.pvsByID[id]) > 1:
		return status.Errorf(codes.FailedPrecondition, "volume %s is kept, because another PersistentVolume refers to it; set this one's policy to Retain", id)
	case v.Annotations[annotationRestore] != r.pass.Bootstrap.RestoreUID:
		return status.Errorf(codes.FailedPrecondition, "volume %s is kept, because its deletion may have been canceled after the etcd snapshot "+
			"that was restored; an operator can delete it", id)
	}
	_, err := r.DeleteVolume(ctx, &csi.DeleteVolumeRequest{VolumeId: id})
	return err
}

// recordClaims annotates each volume with its claim, and reports what only one side has.
func (r *run) recordClaims(ctx context.Context) error {
	var errs []error
	claimed := map[string]*corev1.PersistentVolumeClaim{}
	for _, pv := range r.pvs {
		claim := r.claimOf(pv)
		if claim == nil {
			continue
		}
		claimed[idOf(pv)] = cmp.Or(claimed[idOf(pv)], claim)
		_, missing := r.find(idOf(pv))
		errs = append(errs, report(r.pass, claims, claim, "VolumeMissing", missing))
	}
	for id, v := range r.owned {
		var values map[string]string
		switch claim := claimed[id]; {
		case v.Deleting():
		case claim != nil && claim.DeletionTimestamp != nil: // It may be a restored request.
		case claim != nil:
			values = r.claimedBy(nameOf(claim))
			restored := v.Annotations[annotationRestore] != values[annotationRestore]
			if restored && !r.pass.Persists("restored "+id, restoreGrace) {
				delete(values, annotationRestore)
			}
		case v.Annotations[atlasv1.AnnotationUnclaimed] != "" || r.pass.Persists("unclaimed "+id, patience):
			values = map[string]string{atlasv1.AnnotationUnclaimed: "no claim of tenant " + r.pass.Tenant.Name + " uses it"}
			r.pass.Warn(`no claim uses volume %s; bind it again, or run "freehold delete volume %[1]s"`, id)
		}
		errs = append(errs, annotate(ctx, r.pass.Store, v, values))
	}
	return errors.Join(errs...)
}

// claimedBy returns the annotations of a volume that has a claim.
func (d *driver) claimedBy(claim string) map[string]string {
	return map[string]string{
		atlasv1.AnnotationClaim: cloudprovider.Sanitize(claim), atlasv1.AnnotationUnclaimed: "", annotationRestore: d.pass.Bootstrap.RestoreUID,
	}
}

// withValues returns a copy of annotations with values set. An empty value removes its key.
func withValues(annotations, values map[string]string) map[string]string {
	merged := labels.Merge(annotations, values)
	for key, value := range values {
		if value == "" {
			delete(merged, key)
		}
	}
	return merged
}

// annotate applies [withValues] to v. It does nothing if v is out of date, because the change causes another call.
func annotate(ctx context.Context, db store.Store, v *atlas.Volume, values map[string]string) error {
	changed := *v
	changed.Annotations = withValues(v.Annotations, values)
	if maps.Equal(changed.Annotations, v.Annotations) {
		return nil
	}
	err := db.Update(ctx, func(tx store.Tx) error { return atlas.Volumes.Update(tx, new(changed)) })
	if err != nil && !errors.Is(err, store.ErrConflict) {
		return fmt.Errorf("annotate volume %s: %w", v.Name, err)
	}
	return nil
}
