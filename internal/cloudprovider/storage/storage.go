// Package storage backs the PersistentVolumeClaims of tenants with the volumes of Atlas.
//
// It has the controller service of the CSI driver, and calls it as the provisioner, attacher and resizer
// sidecars of Kubernetes would. Package csinode has the node service.
//
// A volume is erased only on request, by a released PersistentVolume with the policy Delete. The absence
// of an object never erases one, because an etcd restore removes objects. Such a volume is reported as unclaimed.
package storage

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	corev1 "k8s.io/api/core/v1"
	storagev1 "k8s.io/api/storage/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/cloudprovider"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// finalizer keeps a PersistentVolume or VolumeAttachment until its request has been carried out.
	finalizer = cloudv1.CSIDriver + "/controller"
	// patience is how long a wait may last before it is reported, and how often a refusal is retried.
	patience = 30 * time.Second
)

type fields = cloudprovider.Fields

var (
	claims      = cloudprovider.Resource[corev1.PersistentVolumeClaim]{APIVersion: "v1", Kind: "PersistentVolumeClaim", Plural: "persistentvolumeclaims"}
	pvs         = cloudprovider.Resource[corev1.PersistentVolume]{APIVersion: "v1", Kind: "PersistentVolume", Plural: "persistentvolumes"}
	classes     = cloudprovider.Resource[storagev1.StorageClass]{APIVersion: "storage.k8s.io/v1", Kind: "StorageClass", Plural: "storageclasses"}
	attachments = cloudprovider.Resource[storagev1.VolumeAttachment]{APIVersion: "storage.k8s.io/v1", Kind: "VolumeAttachment", Plural: "volumeattachments"}
)

// Config configures the controller. All fields are required.
type Config struct {
	Store store.Store
	// Volumes and VMs validate the controller's writes. Volumes must not have been passed to [Guard].
	Volumes *resource.Definition[atlasv1.VolumeSpec, atlasv1.VolumeStatus]
	VMs     *resource.Definition[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus]
}

// New returns the controller.
func New(c Config) cloudprovider.Controller {
	return cloudprovider.Controller{Condition: cloudv1.ConditionVolumesDegraded, Kinds: []store.Kind{atlas.Volumes.Kind}, Sync: c.sync, Release: c.release}
}

// run is one pass. Its lists have only the objects of this driver, except for claims.
type run struct {
	*driver
	claims      []*corev1.PersistentVolumeClaim
	pvs         []*corev1.PersistentVolume
	classes     []*storagev1.StorageClass
	attachments []*storagev1.VolumeAttachment

	claimByUID map[types.UID]*corev1.PersistentVolumeClaim
	pvByName   map[string]*corev1.PersistentVolume
	pvsByID    map[string][]*corev1.PersistentVolume

	// justRestored is set while the objects may still be those of an etcd snapshot.
	justRestored bool
	// wanted has what VolumeAttachments ask for. The others are set by listMounts.
	wanted, mounted, mountedOnReady uses
	hasReadyNode                    map[*atlas.VM]bool
	mountsErr                       error
}

func (c Config) sync(ctx context.Context, p *cloudprovider.Pass) error {
	d, err := c.newDriver(ctx, p)
	if err != nil {
		return fmt.Errorf("list volumes: %w", err)
	}
	r := &run{driver: d}
	if err := r.list(ctx); err != nil {
		return err
	}
	// The time starts only now, because kubelets cannot correct anything until the API serves.
	r.justRestored = p.Bootstrap.RestoreUID != "" && !p.Persists("restore "+p.Bootstrap.RestoreUID, strayGrace)
	return errors.Join(
		r.recordClaims(ctx),
		cloudprovider.ForEach(ctx, r.attachments, r.syncAttachment),
		cloudprovider.ForEach(ctx, r.pvs, r.reclaim),
		cloudprovider.ForEach(ctx, r.pvs, r.expand),
		cloudprovider.ForEach(ctx, r.claims, r.provision),
		r.detachStrays(ctx),
	)
}

func (r *run) list(ctx context.Context) (err error) {
	if r.attachments, err = attachments.List(ctx, r.pass); err != nil {
		return err
	}
	if r.classes, err = classes.List(ctx, r.pass); err != nil {
		return err
	}
	if r.claims, err = claims.List(ctx, r.pass); err != nil {
		return err
	}
	if r.pvs, err = pvs.List(ctx, r.pass); err != nil {
		return err
	}
	r.attachments = slices.DeleteFunc(r.attachments, func(a *storagev1.VolumeAttachment) bool { return a.Spec.Attacher != cloudv1.CSIDriver })
	r.classes = slices.DeleteFunc(r.classes, func(c *storagev1.StorageClass) bool { return c.Provisioner != cloudv1.CSIDriver })
	r.pvs = slices.DeleteFunc(r.pvs, func(pv *corev1.PersistentVolume) bool {
		return pv.Spec.CSI == nil || pv.Spec.CSI.Driver != cloudv1.CSIDriver
	})

	r.claimByUID = map[types.UID]*corev1.PersistentVolumeClaim{}
	for _, claim := range r.claims {
		r.claimByUID[claim.UID] = claim
	}
	r.pvByName = map[string]*corev1.PersistentVolume{}
	r.pvsByID = map[string][]*corev1.PersistentVolume{}
	for _, pv := range r.pvs {
		r.pvByName[pv.Name] = pv
		r.pvsByID[idOf(pv)] = append(r.pvsByID[idOf(pv)], pv)
	}
	r.wanted = uses{}
	for _, a := range r.attachments {
		if pv := r.pvOf(a); pv != nil && a.DeletionTimestamp == nil {
			r.wanted[use{idOf(pv), r.pass.VMOf(a.Spec.NodeName)}] = true
		}
	}
	return nil
}

func idOf(pv *corev1.PersistentVolume) string { return pv.Spec.CSI.VolumeHandle }

// claimOf returns the claim that pv is bound to, or nil.
func (r *run) claimOf(pv *corev1.PersistentVolume) *corev1.PersistentVolumeClaim {
	if pv.Spec.ClaimRef == nil {
		return nil
	}
	return r.claimByUID[pv.Spec.ClaimRef.UID]
}

func nameOf(o metav1.Object) string {
	if o.GetNamespace() == "" {
		return o.GetName()
	}
	return o.GetNamespace() + "/" + o.GetName()
}

// report turns a refusal by the driver, or a long wait, into an event of o and a warning of the tenant.
// It returns any other error.
func report[T any](p *cloudprovider.Pass, kind cloudprovider.Resource[T], o metav1.Object, reason string, err error) error {
	s, isStatus := status.FromError(err)
	if err == nil || !isStatus {
		return err
	}
	if s.Code() == codes.Unavailable {
		if !p.Persists(reason+string(o.GetUID()), patience) {
			return nil
		}
		reason = "WaitingForVolume"
	}
	kind.Event(p, o, corev1.EventTypeWarning, reason, s.Message())
	p.Warn("%s %s: %s", kind.Kind, nameOf(o), forOperator(err))
	p.After(patience) // Some causes, such as a host's free space, are not watched.
	return nil
}

func removeFinalizer[T any](ctx context.Context, p *cloudprovider.Pass, kind cloudprovider.Resource[T], o metav1.Object) error {
	if !slices.Contains(o.GetFinalizers(), finalizer) {
		return nil
	}
	others := slices.DeleteFunc(slices.Clone(o.GetFinalizers()), func(f string) bool { return f == finalizer })
	return kind.Patch(ctx, p, o, fields{"metadata": fields{"finalizers": others}})
}
