package storage

import (
	"cmp"
	"context"
	"maps"
	"math"
	"slices"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	corev1 "k8s.io/api/core/v1"
	storagev1 "k8s.io/api/storage/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	"k8s.io/utils/ptr"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/csinode/capability"
)

const (
	// annotationProvisioner is set by Kubernetes once a claim is due to be provisioned.
	annotationProvisioner   = "volume.kubernetes.io/storage-provisioner"
	annotationProvisionedBy = "pv.kubernetes.io/provisioned-by"
	parameterFSType         = "csi.storage.k8s.io/fstype"
)

// provision creates the volume and the PersistentVolume of a claim that waits for them.
func (r *run) provision(ctx context.Context, claim *corev1.PersistentVolumeClaim) error {
	name := "pvc-" + string(claim.UID)
	waiting := claim.Spec.VolumeName == "" && claim.DeletionTimestamp == nil && r.pvByName[name] == nil
	if !waiting || claim.Annotations[annotationProvisioner] != cloudv1.CSIDriver {
		return nil
	}
	className := cmp.Or(claim.Annotations[corev1.BetaStorageClassAnnotation], ptr.Deref(claim.Spec.StorageClassName, ""))
	class := cluster.Find(r.classes, func(c *storagev1.StorageClass) bool { return c.Name == className })
	if err := checkClaim(claim, class); err != nil {
		return report(r.pass, claims, claim, "ProvisioningFailed", err)
	}
	pv := newPV(name, claim, class)
	created, err := r.CreateVolume(ctx, &csi.CreateVolumeRequest{
		Name: name, CapacityRange: requestOf(claim), VolumeCapabilities: []*csi.VolumeCapability{capabilityOf(pv)},
		Parameters: map[string]string{parameterClaim: nameOf(claim), parameterPool: class.Parameters[parameterPool]},
	})
	if err != nil {
		return report(r.pass, claims, claim, "ProvisioningFailed", err)
	}
	pv.Spec.CSI.VolumeHandle = created.Volume.VolumeId
	pv.Spec.Capacity = storageOf(created.Volume.CapacityBytes)
	if err := pvs.Create(ctx, r.pass, pv); err != nil {
		return err
	}
	claims.Event(r.pass, claim, corev1.EventTypeNormal, "ProvisioningSucceeded", "created volume "+idOf(pv))
	return nil
}

// checkClaim refuses the options that the driver would otherwise ignore. class may be nil.
func checkClaim(claim *corev1.PersistentVolumeClaim, class *storagev1.StorageClass) error {
	unsupported := func(field string) error { return status.Errorf(codes.InvalidArgument, "%s is not supported", field) }
	switch {
	case class == nil:
		return status.Error(codes.InvalidArgument, "spec.storageClassName names no StorageClass of "+cloudv1.CSIDriver)
	case claim.Spec.DataSource != nil || claim.Spec.DataSourceRef != nil:
		return unsupported("spec.dataSource")
	case claim.Spec.Selector != nil:
		return unsupported("spec.selector")
	case ptr.Deref(claim.Spec.VolumeAttributesClassName, "") != "":
		return unsupported("spec.volumeAttributesClassName")
	case len(class.AllowedTopologies) > 0:
		return unsupported("the StorageClass's allowedTopologies")
	}
	for _, key := range slices.Sorted(maps.Keys(class.Parameters)) {
		if key != parameterFSType && key != parameterPool {
			return unsupported("the StorageClass's parameter " + key)
		}
	}
	return nil
}

// newPV returns the PersistentVolume for claim, without its ID and capacity. Its node affinity admits
// the VMs of all hosts, because a volume follows its pod, and excludes only other machines.
func newPV(name string, claim *corev1.PersistentVolumeClaim, class *storagev1.StorageClass) *corev1.PersistentVolume {
	pv := &corev1.PersistentVolume{
		APIVersion: pvs.APIVersion, Kind: pvs.Kind,
		Name: name, Annotations: map[string]string{annotationProvisionedBy: cloudv1.CSIDriver}, Finalizers: []string{finalizer},
		Spec: corev1.PersistentVolumeSpec{
			AccessModes: claim.Spec.AccessModes, VolumeMode: claim.Spec.VolumeMode, StorageClassName: class.Name, MountOptions: class.MountOptions,
			PersistentVolumeReclaimPolicy: ptr.Deref(class.ReclaimPolicy, corev1.PersistentVolumeReclaimDelete),
			ClaimRef: &corev1.ObjectReference{
				APIVersion: claims.APIVersion, Kind: claims.Kind, Namespace: claim.Namespace, Name: claim.Name, UID: claim.UID,
			},
		},
	}
	onVM := corev1.NodeSelectorTerm{MatchExpressions: []corev1.NodeSelectorRequirement{{Key: cloudv1.NodeLabelHost, Operator: corev1.NodeSelectorOpExists}}}
	pv.Spec.NodeAffinity = &corev1.VolumeNodeAffinity{Required: &corev1.NodeSelector{NodeSelectorTerms: []corev1.NodeSelectorTerm{onVM}}}
	pv.Spec.CSI = &corev1.CSIPersistentVolumeSource{Driver: cloudv1.CSIDriver}
	if !isBlock(pv) {
		pv.Spec.CSI.FSType = cmp.Or(class.Parameters[parameterFSType], capability.Ext4)
	}
	return pv
}

func isBlock(pv *corev1.PersistentVolume) bool {
	return ptr.Deref(pv.Spec.VolumeMode, "") == corev1.PersistentVolumeBlock
}

func capabilityOf(pv *corev1.PersistentVolume) *csi.VolumeCapability {
	c := &csi.VolumeCapability{
		AccessMode: &csi.VolumeCapability_AccessMode{Mode: csi.VolumeCapability_AccessMode_SINGLE_NODE_WRITER},
		AccessType: &csi.VolumeCapability_Mount{Mount: &csi.VolumeCapability_MountVolume{FsType: pv.Spec.CSI.FSType}},
	}
	if isBlock(pv) {
		c.AccessType = &csi.VolumeCapability_Block{Block: &csi.VolumeCapability_BlockVolume{}}
	}
	for _, mode := range pv.Spec.AccessModes {
		if mode != corev1.ReadWriteOnce && mode != corev1.ReadWriteOncePod {
			c.AccessMode.Mode = csi.VolumeCapability_AccessMode_MULTI_NODE_MULTI_WRITER
		}
	}
	return c
}

// requestOf returns the size that claim requests, or one that is refused if that is not a positive int64.
func requestOf(claim *corev1.PersistentVolumeClaim) *csi.CapacityRange {
	size := claim.Spec.Resources.Requests.Storage()
	if size.Sign() <= 0 || size.CmpInt64(math.MaxInt64) > 0 {
		return &csi.CapacityRange{RequiredBytes: math.MaxInt64}
	}
	return &csi.CapacityRange{RequiredBytes: size.Value()}
}

func storageOf(bytes int64) corev1.ResourceList {
	return corev1.ResourceList{corev1.ResourceStorage: *resource.NewQuantity(bytes, resource.BinarySI)}
}
