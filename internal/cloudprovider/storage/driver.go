package storage

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/cloudprovider"
	"freehold.dev/freehold/internal/csinode/capability"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	mib            = 1 << 20
	defaultSizeMiB = 1024
	minXFSMiB      = 300
	// parameterClaim is the parameter of CreateVolume with the value of [atlasv1.AnnotationClaim].
	parameterClaim = "claim"
	// parameterPool is the parameter of CreateVolume and of a StorageClass that names a storage pool.
	parameterPool = "storagePool"
)

var errNoVolumeID = status.Error(codes.InvalidArgument, "a volume ID is required")

// driver is the CSI controller service for one pass. It sees only the tenant's own volumes and VMs.
// Its calls do not block: they return the code Unavailable until Atlas has done the work.
type driver struct {
	csi.UnimplementedControllerServer
	Config
	pass *cloudprovider.Pass
	// owned has the tenant's volumes by name, which is their CSI ID.
	owned map[string]*atlas.Volume
	// published has the error of each unfinished attachment, so that repeating one costs nothing.
	published map[use]error
}

func (c Config) newDriver(ctx context.Context, p *cloudprovider.Pass) (*driver, error) {
	d := &driver{Config: c, pass: p, owned: map[string]*atlas.Volume{}, published: map[use]error{}}
	err := p.Store.View(ctx, func(r store.Reader) error {
		list, _, err := atlas.Volumes.List(r, store.Query{Selector: labels.SelectorFromSet(p.Labels())})
		for _, v := range list {
			d.owned[v.Name] = v
		}
		return err
	})
	return d, err
}

// volumeID returns the ID of the volume that is created under name. A tenant cannot choose it.
func (d *driver) volumeID(name string) string {
	sum := sha256.Sum256([]byte(d.pass.Tenant.UID + name))
	return fmt.Sprintf("%.26s-%x", d.pass.Tenant.Name, sum[:10])
}

// find returns the same error for the volume of another owner as for one that does not exist.
func (d *driver) find(id string) (*atlas.Volume, error) {
	v := d.owned[id]
	switch {
	case id == "":
		return nil, errNoVolumeID
	case v == nil || v.Deleting():
		return nil, status.Errorf(codes.NotFound, "the tenant has no volume %.64q", id)
	}
	return v, nil
}

// ControllerGetCapabilities implements [csi.ControllerServer].
func (*driver) ControllerGetCapabilities(context.Context, *csi.ControllerGetCapabilitiesRequest) (*csi.ControllerGetCapabilitiesResponse, error) {
	response := &csi.ControllerGetCapabilitiesResponse{}
	for _, rpc := range []csi.ControllerServiceCapability_RPC_Type{
		csi.ControllerServiceCapability_RPC_CREATE_DELETE_VOLUME,
		csi.ControllerServiceCapability_RPC_PUBLISH_UNPUBLISH_VOLUME,
		csi.ControllerServiceCapability_RPC_EXPAND_VOLUME,
	} {
		response.Capabilities = append(response.Capabilities, &csi.ControllerServiceCapability{
			Type: &csi.ControllerServiceCapability_Rpc{Rpc: &csi.ControllerServiceCapability_RPC{Type: rpc}},
		})
	}
	return response, nil
}

// ValidateVolumeCapabilities implements [csi.ControllerServer].
func (d *driver) ValidateVolumeCapabilities(_ context.Context, req *csi.ValidateVolumeCapabilitiesRequest) (*csi.ValidateVolumeCapabilitiesResponse, error) {
	unsupported := capability.Check(req.VolumeCapabilities...)
	if len(req.VolumeCapabilities) == 0 {
		return nil, unsupported
	}
	if _, err := d.find(req.VolumeId); err != nil {
		return nil, err
	}
	response := &csi.ValidateVolumeCapabilitiesResponse{Message: status.Convert(unsupported).Message()}
	if unsupported == nil {
		response.Confirmed = &csi.ValidateVolumeCapabilitiesResponse_Confirmed{VolumeCapabilities: req.VolumeCapabilities}
	}
	return response, nil
}

// CreateVolume stores a volume. It takes no space until it is first attached.
func (d *driver) CreateVolume(ctx context.Context, req *csi.CreateVolumeRequest) (*csi.CreateVolumeResponse, error) {
	if req.Name == "" {
		return nil, status.Error(codes.InvalidArgument, "a name is required")
	}
	size, err := sizeMiB(req.CapacityRange, req.VolumeCapabilities...)
	if err := cmp.Or(err, capability.Check(req.VolumeCapabilities...)); err != nil {
		return nil, err
	}
	id := d.volumeID(req.Name)
	if d.owned[id] == nil {
		if err := d.create(ctx, id, atlasv1.VolumeSpec{SizeMiB: size, StoragePool: req.Parameters[parameterPool]}, req.Parameters[parameterClaim]); err != nil {
			return nil, err
		}
	}
	v := d.owned[id]
	switch {
	case v.Deleting():
		return nil, pending(v)
	case v.Spec.SizeMiB < size || exceeds(v.Spec.SizeMiB, req.CapacityRange):
		return nil, status.Errorf(codes.AlreadyExists, "volume %s already exists with %s", id, atlas.FormatMiB(v.Spec.SizeMiB))
	}
	return &csi.CreateVolumeResponse{Volume: &csi.Volume{VolumeId: id, CapacityBytes: v.Spec.SizeMiB * mib}}, nil
}

func (d *driver) create(ctx context.Context, id string, spec atlasv1.VolumeSpec, claim string) error {
	if limit := d.pass.Tenant.Spec.Limits.MaxVolumes(); int64(len(d.owned)) >= limit {
		return status.Errorf(codes.ResourceExhausted, "the tenant has reached its limit of %d volumes; an operator can raise its spec.limits.volumes", limit)
	}
	if err := d.checkStorageLimit(spec.SizeMiB); err != nil {
		return err
	}
	created, err := d.Volumes.Create(ctx, d.pass.Store, resource.Request{}, &atlasv1.Volume{
		Metadata: meta.Metadata{Name: id, Labels: d.pass.Labels(), Annotations: withValues(nil, d.claimedBy(claim))},
		Spec:     spec,
	})
	if err != nil {
		return writeError("create volume "+id, err)
	}
	d.owned[id] = created.Stored
	return nil
}

// checkStorageLimit needs no transaction, because a tenant's passes run one at a time.
func (d *driver) checkStorageLimit(moreMiB int64) error {
	var used int64
	for _, v := range d.owned {
		used += max(v.Spec.SizeMiB, v.Status.SizeMiB)
	}
	limit := d.pass.Tenant.Spec.Limits.MaxStorageMiB()
	if moreMiB <= 0 || used+moreMiB <= limit {
		return nil
	}
	return status.Errorf(codes.ResourceExhausted, "another %s would exceed the tenant's limit of %s; an operator can raise its spec.limits.storageMiB",
		atlas.FormatMiB(moreMiB), atlas.FormatMiB(limit))
}

// sizeMiB returns the smallest supported size in r.
func sizeMiB(r *csi.CapacityRange, capabilities ...*csi.VolumeCapability) (int64, error) {
	required := r.GetRequiredBytes()
	if required < 0 || required > metalv1.MaxDiskMiB*mib {
		return 0, status.Errorf(codes.OutOfRange, "the size must be positive and at most %s", atlas.FormatMiB(metalv1.MaxDiskMiB))
	}
	size := max(cmp.Or((required+mib-1)/mib, defaultSizeMiB), metalv1.MinDiskMiB)
	for _, c := range capabilities {
		if c.GetMount().GetFsType() == capability.XFS {
			size = max(size, minXFSMiB)
		}
	}
	if exceeds(size, r) {
		return 0, status.Errorf(codes.OutOfRange, "the volume would have %s, which exceeds the request's limit", atlas.FormatMiB(size))
	}
	return size, nil
}

func exceeds(sizeMiB int64, r *csi.CapacityRange) bool {
	return r.GetLimitBytes() > 0 && sizeMiB*mib > r.GetLimitBytes()
}

// DeleteVolume starts to erase a volume, unless it is attached or protected.
func (d *driver) DeleteVolume(ctx context.Context, req *csi.DeleteVolumeRequest) (*csi.DeleteVolumeResponse, error) {
	v := d.owned[req.VolumeId]
	switch {
	case req.VolumeId == "":
		return nil, errNoVolumeID
	case v == nil || v.Deleting():
		return &csi.DeleteVolumeResponse{}, nil
	case meta.Protected(v.Annotations):
		return nil, status.Errorf(codes.FailedPrecondition, "volume %s is protected; an operator can remove its annotation %s", v.Name, meta.AnnotationProtected)
	case v.Status.VirtualMachine != "":
		return nil, status.Errorf(codes.Unavailable, "waiting for volume %s to be detached", v.Name)
	}
	deleted, err := d.Volumes.Delete(ctx, d.pass.Store, resource.Request{Name: v.Name, ResourceVersion: v.Revision})
	if err != nil {
		return nil, writeError("delete volume "+v.Name, err)
	}
	*v = *deleted.Stored
	return &csi.DeleteVolumeResponse{}, nil
}

// ControllerExpandVolume grows a volume. A smaller request withdraws growth that the host has not accepted.
func (d *driver) ControllerExpandVolume(ctx context.Context, req *csi.ControllerExpandVolumeRequest) (*csi.ControllerExpandVolumeResponse, error) {
	if req.CapacityRange == nil {
		return nil, status.Error(codes.InvalidArgument, "a capacity range is required")
	}
	v, findErr := d.find(req.VolumeId)
	size, sizeErr := sizeMiB(req.CapacityRange)
	if err := cmp.Or(findErr, sizeErr); err != nil {
		return nil, err
	}
	size = max(size, atlas.VolumeMiB(v))
	if size != v.Spec.SizeMiB {
		if err := d.checkStorageLimit(size - max(v.Spec.SizeMiB, v.Status.SizeMiB)); err != nil {
			return nil, err
		}
		spec := v.Spec
		spec.SizeMiB = size
		if err := update(ctx, d.pass.Store, d.Volumes, v, spec); err != nil {
			return nil, writeError("grow volume "+v.Name, err)
		}
	}
	if atlas.VolumeMiB(v) < size || !atlas.IsTrue(v.Status.Readiness, meta.ConditionReady) {
		return nil, pending(v)
	}
	return &csi.ControllerExpandVolumeResponse{CapacityBytes: size * mib, NodeExpansionRequired: true}, nil
}

// update changes the spec of obj as the API would, unless obj is out of date.
func update[S, T any](ctx context.Context, db store.Store, kind *resource.Definition[S, T], obj *store.Resource[S, T], spec S) error {
	in := kind.Render(obj)
	in.Spec = spec
	updated, err := kind.Update(ctx, db, resource.Request{Name: obj.Name}, &in)
	if err == nil {
		*obj = *updated.Stored
	}
	return err
}
