package storage

import (
	"context"
	"slices"

	"github.com/container-storage-interface/spec/lib/go/csi"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// expand takes the next step of growing the claim of pv: it marks the claim, grows the volume and the
// PersistentVolume, and then hands the claim to the kubelet, which completes its status.
func (r *run) expand(ctx context.Context, pv *corev1.PersistentVolume) error {
	claim := r.claimOf(pv)
	if claim == nil || claim.Status.Phase != corev1.ClaimBound || claim.Spec.VolumeName != pv.Name {
		return nil
	}
	requested := claim.Spec.Resources.Requests.Storage()
	// Read the conditions, because Kubernetes before 1.32 drops the other fields that setStage writes.
	has := func(kind corev1.PersistentVolumeClaimConditionType) bool {
		return slices.ContainsFunc(claim.Status.Conditions, func(c corev1.PersistentVolumeClaimCondition) bool { return c.Type == kind })
	}
	started := has(corev1.PersistentVolumeClaimResizing)
	withKubelet := has(corev1.PersistentVolumeClaimFileSystemResizePending) || len(claim.Status.AllocatedResourceStatuses) > 0
	tooSmall := requested.Cmp(*pv.Spec.Capacity.Storage()) > 0
	// The kubelet clears the stage when it completes an earlier expansion, even if the next has begun.
	overlooked := !withKubelet && requested.Cmp(*claim.Status.Capacity.Storage()) > 0
	switch {
	case tooSmall && !started:
		return r.setStage(ctx, claim, corev1.PersistentVolumeClaimControllerResizeInProgress, corev1.PersistentVolumeClaimResizing)
	case tooSmall:
		grown, err := r.ControllerExpandVolume(ctx, &csi.ControllerExpandVolumeRequest{VolumeId: idOf(pv), CapacityRange: requestOf(claim)})
		if err != nil {
			return report(r.pass, claims, claim, "VolumeResizeFailed", err)
		}
		return pvs.Patch(ctx, r.pass, pv, fields{"spec": fields{"capacity": storageOf(grown.CapacityBytes)}})
	case started || overlooked:
		return r.setStage(ctx, claim, corev1.PersistentVolumeClaimNodeResizePending, corev1.PersistentVolumeClaimFileSystemResizePending)
	}
	return nil
}

func (r *run) setStage(
	ctx context.Context, claim *corev1.PersistentVolumeClaim, stage corev1.ClaimResourceStatus, condition corev1.PersistentVolumeClaimConditionType,
) error {
	conditions := []corev1.PersistentVolumeClaimCondition{{Type: condition, Status: corev1.ConditionTrue, LastTransitionTime: metav1.Now()}}
	for _, c := range claim.Status.Conditions {
		if c.Type != corev1.PersistentVolumeClaimResizing && c.Type != corev1.PersistentVolumeClaimFileSystemResizePending {
			conditions = append(conditions, c)
		}
	}
	return claims.PatchStatus(ctx, r.pass, claim, fields{
		"conditions":                conditions,
		"allocatedResources":        fields{"storage": claim.Spec.Resources.Requests.Storage()},
		"allocatedResourceStatuses": fields{"storage": stage},
	})
}
