package storage

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	corev1 "k8s.io/api/core/v1"
	storagev1 "k8s.io/api/storage/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/utils/ptr"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/volumes"
	"freehold.dev/freehold/internal/cloudprovider"
)

// strayGrace gives kubelets time to correct the Nodes that an etcd restore has brought back.
const strayGrace = time.Minute

// pvOf returns the PersistentVolume of a, or nil.
func (r *run) pvOf(a *storagev1.VolumeAttachment) *corev1.PersistentVolume {
	return r.pvByName[ptr.Deref(a.Spec.Source.PersistentVolumeName, "")]
}

func (r *run) syncAttachment(ctx context.Context, a *storagev1.VolumeAttachment) error {
	pv := r.pvOf(a)
	switch {
	case a.DeletionTimestamp != nil:
		return r.unpublish(ctx, a, pv)
	case pv == nil:
		return nil
	case !slices.Contains(a.Finalizers, finalizer):
		return attachments.Patch(ctx, r.pass, a, fields{"metadata": fields{"finalizers": append(a.Finalizers, finalizer)}})
	}
	return r.publish(ctx, a, pv)
}

// publish does not trust the status of a, which outlives a replaced VM and returns with an etcd restore.
func (r *run) publish(ctx context.Context, a *storagev1.VolumeAttachment, pv *corev1.PersistentVolume) error {
	_, outcome := r.ControllerPublishVolume(ctx, &csi.ControllerPublishVolumeRequest{
		VolumeId: idOf(pv), NodeId: a.Spec.NodeName, VolumeCapability: capabilityOf(pv),
	})
	if err := r.reportFor(pv, "FailedAttachVolume", outcome); err != nil {
		return err
	}
	v, vm := r.owned[idOf(pv)], r.pass.VMOf(a.Spec.NodeName)
	known := v != nil && vm != nil
	blocked := known && outcome != nil && status.Code(outcome) != codes.InvalidArgument
	if (blocked || (known && volumes.Damaged(v))) && r.pass.Persists("unusable "+a.Name, patience) {
		r.pass.Fail("node %s cannot use volume %s", a.Spec.NodeName, v.Name)
	}
	// A host that stops responding has not detached anything.
	stillHeld := a.Status.Attached && known && v.Status.VirtualMachine == vm.Name
	attached := outcome == nil || stillHeld
	// Kubernetes backs off for minutes after errors, so a wait is not one.
	var refusal *storagev1.VolumeError
	if !attached && status.Code(outcome) != codes.Unavailable {
		refusal = &storagev1.VolumeError{Time: metav1.Now(), Message: status.Convert(outcome).Message()}
	}
	if attached == a.Status.Attached && messageOf(refusal) == messageOf(a.Status.AttachError) {
		return nil
	}
	return attachments.PatchStatus(ctx, r.pass, a, fields{"attached": attached, "attachError": refusal})
}

func messageOf(e *storagev1.VolumeError) string { return cmp.Or(e, &storagev1.VolumeError{}).Message }

// unpublish leaves the volume to detachStrays if pv is nil, or the Node has no VM any more.
func (r *run) unpublish(ctx context.Context, a *storagev1.VolumeAttachment, pv *corev1.PersistentVolume) error {
	if pv != nil && !r.wanted(idOf(pv), r.pass.VMOf(a.Spec.NodeName)) {
		_, err := r.ControllerUnpublishVolume(ctx, &csi.ControllerUnpublishVolumeRequest{VolumeId: idOf(pv), NodeId: a.Spec.NodeName})
		if err != nil {
			return r.reportFor(pv, "FailedDetachVolume", err)
		}
	}
	return removeFinalizer(ctx, r.pass, attachments, a)
}

// reportFor calls [report] for the claim of pv if it has one, because that is where users look.
func (r *run) reportFor(pv *corev1.PersistentVolume, reason string, err error) error {
	if claim := r.claimOf(pv); claim != nil {
		return report(r.pass, claims, claim, reason, err)
	}
	return report(r.pass, pvs, pv, reason, err)
}

// mayBe reports whether the named Node is vm, or could be.
func (r *run) mayBe(node string, vm *atlas.VM) bool { return cmp.Or(r.pass.VMOf(node), vm) == vm }

// wanted reports whether a VolumeAttachment may ask for the volume in vm.
func (r *run) wanted(id string, vm *atlas.VM) bool {
	return slices.ContainsFunc(r.attachments, func(a *storagev1.VolumeAttachment) bool {
		pv := r.pvOf(a)
		return a.DeletionTimestamp == nil && pv != nil && idOf(pv) == id && r.mayBe(a.Spec.NodeName, vm)
	})
}

// detachStrays detaches the tenant's volumes that have no VolumeAttachment, once they are unmounted.
func (r *run) detachStrays(ctx context.Context) error {
	strays := map[*atlas.Volume]*atlas.VM{}
	for _, vm := range r.pass.VMs {
		for _, id := range atlas.VolumeNames(&vm.Spec) {
			stray := r.owned[id] != nil && !vm.Deleting() && !r.wanted(id, vm)
			if stray && r.pass.Persists("stray "+id+" "+vm.UID, strayGrace) {
				strays[r.owned[id]] = vm
			}
		}
	}
	if len(strays) == 0 {
		return nil
	}
	nodes, err := cloudprovider.Nodes.List(ctx, r.pass)
	if err != nil {
		return err
	}
	for v, vm := range strays {
		name := corev1.UniqueVolumeName("kubernetes.io/csi/" + cloudv1.CSIDriver + "^" + v.Name)
		mounted := slices.ContainsFunc(nodes, func(n *corev1.Node) bool { return slices.Contains(n.Status.VolumesInUse, name) && r.mayBe(n.Name, vm) })
		if mounted {
			r.pass.Warn("volume %s has no VolumeAttachment, but VM %s still uses it; stop its pod, or restart the machine", v.Name, vm.Name)
		} else if err := r.detach(ctx, v, vm); err != nil && status.Code(err) != codes.Unavailable {
			r.pass.Warn("%s", status.Convert(err).Message())
			r.pass.After(patience)
		}
	}
	return nil
}
