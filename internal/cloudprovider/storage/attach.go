package storage

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	corev1 "k8s.io/api/core/v1"
	storagev1 "k8s.io/api/storage/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/utils/ptr"

	atlasv1 "freehold.dev/freehold/api/atlas"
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
	blocked := outcome != nil && status.Code(outcome) != codes.InvalidArgument
	damaged := known && volumes.Damaged(v)
	unusable := vm != nil && (blocked || damaged)
	if unusable && r.pass.Persists("unusable "+a.Name, patience) {
		r.pass.Fail("node %s cannot use volume %s", a.Spec.NodeName, idOf(pv))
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

func messageOf(e *storagev1.VolumeError) string {
	if e == nil {
		return ""
	}
	return e.Message
}

// unpublish leaves a volume that may still be mounted to detachStrays. Waiting here would deadlock with a pod
// that returns to the node: its kubelet reports the volume in use, while Kubernetes waits for a to go.
func (r *run) unpublish(ctx context.Context, a *storagev1.VolumeAttachment, pv *corev1.PersistentVolume) error {
	vm := r.pass.VMOf(a.Spec.NodeName)
	if pv == nil || vm == nil || r.justRestored || r.wanted.mayHave(idOf(pv), vm) {
		return removeFinalizer(ctx, r.pass, attachments, a)
	}
	if err := r.listMounts(ctx); err != nil {
		return err
	}
	// A Node that is not ready cannot confirm an unmount. Kubernetes has then decided to detach by force.
	if !r.mountedOnReady.mayHave(idOf(pv), vm) {
		_, err := r.ControllerUnpublishVolume(ctx, &csi.ControllerUnpublishVolumeRequest{VolumeId: idOf(pv), NodeId: a.Spec.NodeName})
		if err != nil {
			// Kubernetes requests no other attachment meanwhile, so nothing else shows that a pod waits.
			if r.pass.Persists("held "+a.Name, patience) {
				r.pass.Fail("node %s cannot release volume %s", a.Spec.NodeName, idOf(pv))
			}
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

// use pairs a volume with a VM, which is nil for a Node whose VM is not known.
type use struct {
	volume string
	vm     *atlas.VM
}

type uses map[use]bool

func (u uses) mayHave(volume string, vm *atlas.VM) bool {
	return u[use{volume, vm}] || u[use{volume, nil}]
}

// listMounts reads the volumes that kubelets use, once in a pass.
func (r *run) listMounts(ctx context.Context) error {
	if r.mounted != nil {
		return r.mountsErr
	}
	r.mounted, r.mountedOnReady = uses{}, uses{}
	r.hasReadyNode = map[*atlas.VM]bool{}
	var nodes []*corev1.Node
	nodes, r.mountsErr = cloudprovider.Nodes.List(ctx, r.pass)
	for _, node := range nodes {
		vm := r.pass.VMOf(node.Name)
		ready := slices.ContainsFunc(node.Status.Conditions, func(c corev1.NodeCondition) bool {
			return c.Type == corev1.NodeReady && c.Status == corev1.ConditionTrue
		})
		if ready {
			r.hasReadyNode[vm] = true
		}
		for _, name := range node.Status.VolumesInUse {
			id := strings.TrimPrefix(string(name), "kubernetes.io/csi/"+cloudv1.CSIDriver+"^")
			r.mounted[use{id, vm}] = true
			if ready {
				r.mountedOnReady[use{id, vm}] = true
			}
		}
	}
	return r.mountsErr
}

// detachStrays detaches the tenant's volumes that have no VolumeAttachment, once they are unmounted.
func (r *run) detachStrays(ctx context.Context) error {
	strays := map[*atlas.Volume]*atlas.VM{}
	for _, vm := range r.pass.VMs {
		for _, id := range atlas.VolumeNames(&vm.Spec) {
			stray := r.owned[id] != nil && !vm.Deleting() && !r.wanted.mayHave(id, vm)
			if stray && r.pass.Persists("stray "+id+" "+vm.UID, strayGrace) {
				strays[r.owned[id]] = vm
			}
		}
	}
	if len(strays) == 0 {
		return nil
	}
	if err := r.listMounts(ctx); err != nil {
		return err
	}
	for v, vm := range strays {
		r.detachStray(ctx, v, vm)
	}
	return nil
}

// detachStray requires evidence that v is not mounted. After an etcd restore, a Node can be missing or out of date.
func (r *run) detachStray(ctx context.Context, v *atlas.Volume, vm *atlas.VM) {
	mayBeMounted := v.Status.VirtualMachine == vm.Name && vm.Status.State != atlasv1.StateStopped
	switch {
	case mayBeMounted && r.mounted.mayHave(v.Name, vm):
		r.pass.Warn("volume %s has no VolumeAttachment, but VM %s still uses it; stop its pod, or restart the machine", v.Name, vm.Name)
	case mayBeMounted && !r.hasReadyNode[vm]:
		r.pass.Warn("volume %s has no VolumeAttachment, but VM %s has no ready Node to confirm that it is unmounted; restart or delete the machine", v.Name, vm.Name)
	default:
		if err := r.detach(ctx, v, vm); err != nil && status.Code(err) != codes.Unavailable {
			r.pass.Warn("%s", forOperator(err))
			r.pass.After(patience)
		}
	}
}
