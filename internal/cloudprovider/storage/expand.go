package storage

import (
	"context"
	"slices"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"freehold.dev/freehold/internal/atlas"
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
	// Two claims could otherwise undo each other's requests in every pass.
	shared := len(r.pvsByID[idOf(pv)]) > 1
	switch {
	case tooSmall && shared:
		err := status.Errorf(codes.FailedPrecondition, "volume %s cannot grow while another PersistentVolume refers to it", idOf(pv))
		return report(r.pass, claims, claim, "VolumeResizeFailed", err)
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
	return report(r.pass, claims, claim, "VolumeResizeFailed", r.withdrawGrowth(ctx, idOf(pv)))
}

// withdrawGrowth cancels blocked growth that no claim requests, as after an etcd restore. It would keep using the tenant's limit.
func (r *run) withdrawGrowth(ctx context.Context, id string) error {
	v := r.owned[id]
	if v == nil || !isStalled(v) || v.Spec.SizeMiB <= atlas.VolumeMiB(v) {
		return nil
	}
	spec := v.Spec
	spec.SizeMiB = atlas.VolumeMiB(v)
	if err := update(ctx, r.pass.Store, r.Volumes, v, spec); err != nil {
		return writeError("cancel the growth of volume "+id, err)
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
