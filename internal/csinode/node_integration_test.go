//go:build integration

package csinode_test

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	registration "k8s.io/kubelet/pkg/apis/pluginregistration/v1"

	"freehold.dev/freehold/internal/csinode/csinodetest"
	"freehold.dev/freehold/internal/testkit/pathtest"
)

// TestData checks what csi-sanity does not: the data on a volume. It grows XFS, because growing ext4 needs
// CAP_SYS_RESOURCE, which containers lack.
func TestData(t *testing.T) {
	if !csinodetest.Isolate(t) {
		return
	}
	ctx := t.Context()
	node := csinodetest.Start(t, "worker")
	conn, err := grpc.NewClient("unix://"+node.Socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	pathtest.Must(t, err)
	defer conn.Close()
	_, err = registration.NewRegistrationClient(conn).NotifyRegistrationStatus(ctx, &registration.RegistrationStatus{PluginRegistered: true})
	if err != nil || !node.Registered.Load() {
		t.Fatalf("not registered: %v", err)
	}

	const id = "data"
	client := csi.NewNodeClient(conn)
	staging, target := filepath.Join(t.TempDir(), "staging"), filepath.Join(t.TempDir(), "target")
	file := filepath.Join(target, "records")
	use := &csi.VolumeCapability{AccessMode: &csi.VolumeCapability_AccessMode{Mode: csi.VolumeCapability_AccessMode_SINGLE_NODE_WRITER}}
	stage := func(fsType string) error {
		use.AccessType = &csi.VolumeCapability_Mount{Mount: &csi.VolumeCapability_MountVolume{FsType: fsType, MountFlags: []string{"noatime", "discard"}}}
		_, err := client.NodeStageVolume(ctx, &csi.NodeStageVolumeRequest{VolumeId: id, StagingTargetPath: staging, VolumeCapability: use})
		return err
	}
	publish := func(readOnly bool) error {
		_, err := client.NodePublishVolume(ctx, &csi.NodePublishVolumeRequest{
			VolumeId: id, StagingTargetPath: staging, TargetPath: target, VolumeCapability: use, Readonly: readOnly,
		})
		return err
	}
	expand := func() error {
		_, err := client.NodeExpandVolume(ctx, &csi.NodeExpandVolumeRequest{
			VolumeId: id, StagingTargetPath: staging, VolumePath: target, CapacityRange: &csi.CapacityRange{RequiredBytes: 600 << 20},
		})
		return err
	}
	unmount := func() error {
		_, first := client.NodeUnpublishVolume(ctx, &csi.NodeUnpublishVolumeRequest{VolumeId: id, TargetPath: target})
		_, second := client.NodeUnstageVolume(ctx, &csi.NodeUnstageVolumeRequest{VolumeId: id, StagingTargetPath: staging})
		return errors.Join(first, second)
	}
	expect := func(code codes.Code, err error) {
		t.Helper()
		if status.Code(err) != code {
			t.Fatalf("got %v, want %s", err, code)
		}
	}

	expect(codes.NotFound, stage("xfs"))
	node.Plug(id, 300)
	expect(codes.FailedPrecondition, publish(false))
	pathtest.Must(t, stage("xfs"), publish(false), os.WriteFile(file, []byte("1"), 0o600), unmount())
	node.Unplug(id)
	node.Plug(id, 300)
	expect(codes.FailedPrecondition, stage("ext4"))
	pathtest.Must(t, stage(""), publish(true))
	if err := os.Remove(file); !errors.Is(err, unix.EROFS) {
		t.Errorf("writing to a read-only volume: %v", err)
	}
	expect(codes.Unavailable, expand())
	node.Plug(id, 600)
	var stats unix.Statfs_t
	pathtest.Must(t, expand(), expand(), unix.Statfs(target, &stats))
	size := int64(stats.Blocks) * stats.Bsize
	if data, err := os.ReadFile(file); string(data) != "1" || size < 500<<20 {
		t.Errorf("the volume has %d bytes and %q: %v", size, data, err)
	}

	// Erase the superblock through a raw block volume.
	use.AccessType = &csi.VolumeCapability_Block{Block: &csi.VolumeCapability_BlockVolume{}}
	pathtest.Must(t, unmount(), publish(false), publish(false), os.WriteFile(target, make([]byte, 4096), 0), unmount())
	expect(codes.FailedPrecondition, stage("xfs"))

	// Damage an ext4 file system, and flag it as the kernel would.
	damage := func(request string) {
		t.Helper()
		use.AccessType = &csi.VolumeCapability_Block{Block: &csi.VolumeCapability_BlockVolume{}}
		pathtest.Must(t, unmount(), publish(false))
		for _, request := range []string{request, "set_super_value state 2"} {
			pathtest.Must(t, exec.Command("debugfs", "-w", "-R", request, target).Run())
		}
		pathtest.Must(t, unmount())
	}
	node.Plug(id, 0) // This erases it.
	node.Unplug(id)
	node.Plug(id, 16)
	pathtest.Must(t, stage("ext4"), publish(false), os.WriteFile(file, []byte("1"), 0o600))
	damage("set_inode_field records links_count 5")
	var repaired unix.Stat_t
	pathtest.Must(t, stage("ext4"), publish(false), unix.Stat(file, &repaired))
	if repaired.Nlink != 1 {
		t.Errorf("the file still has %d links", repaired.Nlink)
	}
	damage("unlink records")
	expect(codes.FailedPrecondition, stage("ext4"))
}
