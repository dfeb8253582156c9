package csinode

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"k8s.io/mount-utils"

	"freehold.dev/freehold/internal/csinode/capability"
)

func checkTarget(id, path string) error {
	if id == "" || path == "" {
		return status.Error(codes.InvalidArgument, "a volume ID and a path are required")
	}
	return nil
}

// NodeStageVolume mounts the volume's file system, and first creates it if the volume is blank.
func (p *Plugin) NodeStageVolume(ctx context.Context, req *csi.NodeStageVolumeRequest) (*csi.NodeStageVolumeResponse, error) {
	path := req.StagingTargetPath
	if err := cmp.Or(checkTarget(req.VolumeId, path), capability.Check(req.VolumeCapability)); err != nil {
		return nil, err
	}
	disk, err := p.find(req.VolumeId)
	if err != nil {
		return nil, err
	}
	options := req.VolumeCapability.GetMount()
	if options == nil || disk.isAt(path) {
		return &csi.NodeStageVolumeResponse{}, nil
	}
	fsType, err := disk.ensureFileSystem(ctx, options.FsType)
	if err != nil {
		return nil, err
	}
	if err := p.prepare(path, false); err != nil {
		return nil, err
	}
	// XFS has no such check; mounting it replays its log.
	if fsType == capability.Ext4 && !slices.Contains(options.MountFlags, "ro") {
		if err := p.checkExt4(ctx, disk); err != nil {
			return nil, err
		}
	}
	return &csi.NodeStageVolumeResponse{}, p.mounter.Mount(string(disk), path, fsType, options.MountFlags)
}

// prepare makes path an unused mount point. A disk that was detached by force may still be mounted there.
func (p *Plugin) prepare(path string, block bool) error {
	mounted, err := p.mounter.IsMountPoint(path)
	switch {
	case mounted || mount.IsCorruptedMnt(err):
		return p.mounter.Unmount(path)
	case block:
		return os.WriteFile(path, nil, 0o600)
	}
	return os.MkdirAll(path, 0o750)
}

// NodePublishVolume binds the staged file system, or the device, to a pod's directory.
func (p *Plugin) NodePublishVolume(_ context.Context, req *csi.NodePublishVolumeRequest) (*csi.NodePublishVolumeResponse, error) {
	source, target := req.StagingTargetPath, req.TargetPath
	if err := cmp.Or(checkTarget(req.VolumeId, target), capability.Check(req.VolumeCapability)); err != nil {
		return nil, err
	}
	disk, err := p.lookup(req.VolumeId)
	if err != nil {
		return nil, err
	}
	block := req.VolumeCapability.GetBlock() != nil
	if block {
		source = string(disk)
	}
	if !disk.isAt(source) { // The pod would write to the machine's own disk.
		return nil, status.Errorf(codes.FailedPrecondition, "volume %s is not staged at %q", req.VolumeId, source)
	}
	if !disk.isAt(target) {
		if err := p.prepare(target, block); err != nil {
			return nil, err
		}
		if err := p.mounter.Mount(source, target, "", []string{"bind"}); err != nil {
			return nil, err
		}
	}
	if req.Readonly {
		err = p.mounter.Mount(source, target, "", append([]string{"bind", "remount", "ro"}, req.VolumeCapability.GetMount().GetMountFlags()...))
	}
	return &csi.NodePublishVolumeResponse{}, err
}

// NodeUnpublishVolume implements [csi.NodeServer].
func (p *Plugin) NodeUnpublishVolume(_ context.Context, req *csi.NodeUnpublishVolumeRequest) (*csi.NodeUnpublishVolumeResponse, error) {
	if err := checkTarget(req.VolumeId, req.TargetPath); err != nil {
		return nil, err
	}
	return &csi.NodeUnpublishVolumeResponse{}, mount.CleanupMountPoint(req.TargetPath, p.mounter, true)
}

// NodeUnstageVolume unmounts the volume's file system. It syncs it first, because the volume is detached
// next, and another mount namespace may keep the file system alive.
func (p *Plugin) NodeUnstageVolume(ctx context.Context, req *csi.NodeUnstageVolumeRequest) (*csi.NodeUnstageVolumeResponse, error) {
	path := req.StagingTargetPath
	if err := checkTarget(req.VolumeId, path); err != nil {
		return nil, err
	}
	if dir, err := os.Open(path); err == nil {
		if err := errors.Join(unix.Syncfs(int(dir.Fd())), dir.Close()); err != nil {
			p.cfg.Logger.WarnContext(ctx, "cannot sync the file system", "volume", req.VolumeId, "error", err)
		}
	}
	return &csi.NodeUnstageVolumeResponse{}, mount.CleanupMountPoint(path, p.mounter, true)
}

// published returns the device of a volume that is at path, and whether path is the device itself.
func (p *Plugin) published(id, path string) (disk device, block bool, _ error) {
	disk, err := p.lookup(id)
	if err := cmp.Or(checkTarget(id, path), err); err != nil {
		return "", false, err
	}
	info, err := os.Stat(path)
	if err != nil || !disk.isAt(path) {
		return "", false, status.Errorf(codes.NotFound, "volume %s is not at %s", id, path)
	}
	return disk, !info.IsDir(), nil
}

// NodeExpandVolume grows the file system, once the machine sees the volume's new size.
func (p *Plugin) NodeExpandVolume(ctx context.Context, req *csi.NodeExpandVolumeRequest) (*csi.NodeExpandVolumeResponse, error) {
	if err := checkTarget(req.VolumeId, req.VolumePath); err != nil {
		return nil, err
	}
	disk, err := p.find(req.VolumeId)
	if err != nil {
		return nil, err
	}
	size, err := disk.size()
	if err != nil {
		return nil, fmt.Errorf("read the size of volume %s: %w", req.VolumeId, err)
	}
	if size < req.CapacityRange.GetRequiredBytes() {
		return nil, status.Errorf(codes.Unavailable, "waiting for volume %s to grow; it has %d bytes", req.VolumeId, size)
	}
	response := &csi.NodeExpandVolumeResponse{CapacityBytes: size}
	if req.VolumeCapability.GetBlock() != nil {
		return response, nil
	}
	if _, block, err := p.published(req.VolumeId, req.VolumePath); err != nil || block {
		return response, err
	}
	// The pod's own mount may be read-only.
	return response, disk.growFileSystem(ctx, cmp.Or(req.StagingTargetPath, req.VolumePath))
}

// NodeGetVolumeStats implements [csi.NodeServer].
func (p *Plugin) NodeGetVolumeStats(_ context.Context, req *csi.NodeGetVolumeStatsRequest) (*csi.NodeGetVolumeStatsResponse, error) {
	disk, block, err := p.published(req.VolumeId, req.VolumePath)
	if err != nil {
		return nil, err
	}
	if block {
		size, err := disk.size()
		return &csi.NodeGetVolumeStatsResponse{Usage: []*csi.VolumeUsage{{Unit: csi.VolumeUsage_BYTES, Total: size}}}, err
	}
	var s unix.Statfs_t
	if err := unix.Statfs(req.VolumePath, &s); err != nil {
		return nil, fmt.Errorf("read the usage of volume %s: %w", req.VolumeId, err)
	}
	return &csi.NodeGetVolumeStatsResponse{Usage: []*csi.VolumeUsage{
		{Unit: csi.VolumeUsage_BYTES, Total: int64(s.Blocks) * s.Bsize, Used: int64(s.Blocks-s.Bfree) * s.Bsize, Available: int64(s.Bavail) * s.Bsize},
		{Unit: csi.VolumeUsage_INODES, Total: int64(s.Files), Used: int64(s.Files - s.Ffree), Available: int64(s.Ffree)},
	}}, nil
}
