package storage

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/placement"
	"freehold.dev/freehold/internal/csinode/capability"
	"freehold.dev/freehold/internal/kernel/store"
)

// ControllerPublishVolume adds a volume to the VM of a Node. Atlas then moves it to that VM's host.
func (d *driver) ControllerPublishVolume(ctx context.Context, req *csi.ControllerPublishVolumeRequest) (*csi.ControllerPublishVolumeResponse, error) {
	if req.NodeId == "" {
		return nil, status.Error(codes.InvalidArgument, "a node ID is required")
	}
	v, err := d.find(req.VolumeId)
	if err := cmp.Or(capability.Check(req.VolumeCapability), err); err != nil {
		return nil, err
	}
	vm := d.pass.VMOf(req.NodeId)
	if vm == nil {
		return nil, status.Errorf(codes.NotFound, "node %.64q is not one of the tenant's VMs", req.NodeId)
	}
	key := use{v.Name, vm}
	if d.published[key] == nil {
		d.published[key] = d.ensureAttached(ctx, v, vm)
	}
	if err := d.published[key]; err != nil {
		return nil, err
	}
	return &csi.ControllerPublishVolumeResponse{}, nil
}

// ensureAttached returns nil once vm has v.
func (d *driver) ensureAttached(ctx context.Context, v *atlas.Volume, vm *atlas.VM) error {
	requested := atlas.Attachment(&vm.Spec, v.Name) != nil
	held := v.Status.VirtualMachine == vm.Name
	if requested && held && v.Status.State == atlasv1.VolumeAttached {
		return nil
	}
	blocked := !held && (unreachable(v) || isStalled(v))
	if requested && !blocked {
		return pending(v)
	}
	obstacle := d.pass.Store.View(ctx, func(r store.Reader) error { return checkAttachable(r, v, vm) })
	switch {
	case obstacle != nil && requested:
		// A VM does not boot without all of its volumes, so it must not wait for one that cannot arrive.
		if err := d.detach(ctx, v, vm); err != nil {
			return err
		}
		return obstacle
	case obstacle != nil:
		return obstacle
	case requested:
		return pending(v)
	}
	spec := vm.Spec
	spec.Volumes = append(slices.Clone(spec.Volumes), atlasv1.VolumeAttachment{Name: v.Name})
	if err := update(ctx, d.pass.Store, d.VMs, vm, spec); err != nil {
		return writeError("attach volume "+v.Name, err)
	}
	return status.Errorf(codes.Unavailable, "attaching volume %s", v.Name)
}

func unreachable(v *atlas.Volume) bool {
	return v.Status.State == atlasv1.VolumeLost || v.Status.State == atlasv1.VolumeUnknown
}

func checkAttachable(r store.Reader, v *atlas.Volume, vm *atlas.VM) error {
	if unreachable(v) && v.Status.VirtualMachine != vm.Name {
		return pending(v)
	}
	users, err := atlas.VolumeUsers(r, v.Name)
	if err != nil {
		return fmt.Errorf("find the VM of volume %s: %w", v.Name, err)
	}
	// A deleted VM remains until its host returns. If it holds the volume, Atlas waits for its release.
	if slices.ContainsFunc(users, func(user *atlas.VM) bool { return user.Name != vm.Name && !user.Deleting() }) {
		return status.Errorf(codes.FailedPrecondition, "volume %s is still attached to another VM", v.Name)
	}
	region, regionErr := placement.Load(r)
	need, needErr := placement.DescribeVolume(r, v)
	if err := cmp.Or(regionErr, needErr); err != nil {
		return fmt.Errorf("check the space for volume %s: %w", v.Name, err)
	}
	host := vm.Status.Host
	for _, h := range region.Hosts() {
		obstacle := need.Obstacle(&h)
		if h.Name == host && host != v.Status.Host && obstacle != "" {
			return status.Errorf(codes.ResourceExhausted, "host %s cannot store volume %s: %s; run the pod on a node of another host", host, v.Name, obstacle)
		}
	}
	return nil
}

// ControllerUnpublishVolume takes a volume from the VM of a Node or, without a node ID, from any of the tenant's VMs.
func (d *driver) ControllerUnpublishVolume(ctx context.Context, req *csi.ControllerUnpublishVolumeRequest) (*csi.ControllerUnpublishVolumeResponse, error) {
	if req.VolumeId == "" {
		return nil, errNoVolumeID
	}
	v, target := d.owned[req.VolumeId], d.pass.VMOf(req.NodeId)
	for _, vm := range d.pass.VMs {
		if v != nil && (vm == target || req.NodeId == "") {
			if err := d.detach(ctx, v, vm); err != nil {
				return nil, err
			}
		}
	}
	return &csi.ControllerUnpublishVolumeResponse{}, nil
}

// detach returns nil once vm has released v.
func (d *driver) detach(ctx context.Context, v *atlas.Volume, vm *atlas.VM) error {
	if atlas.Attachment(&vm.Spec, v.Name) != nil {
		spec := vm.Spec
		spec.Volumes = slices.DeleteFunc(slices.Clone(spec.Volumes), func(a atlasv1.VolumeAttachment) bool { return a.Name == v.Name })
		if err := update(ctx, d.pass.Store, d.VMs, vm, spec); err != nil {
			return writeError("detach volume "+v.Name, err)
		}
	}
	if v.Status.VirtualMachine == vm.Name {
		return pending(v)
	}
	return nil
}
