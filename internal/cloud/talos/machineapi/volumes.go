package machineapi

import (
	"context"
	"errors"
	"io/fs"
	"path"
	"slices"
	"strings"

	"github.com/cosi-project/runtime/pkg/safe"
	"github.com/cosi-project/runtime/pkg/state"
	machinepb "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"github.com/siderolabs/talos/pkg/machinery/constants"
	"github.com/siderolabs/talos/pkg/machinery/resources/block"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

const kubeletDir = "/var/lib/kubelet"

// ephemeralRoots are the directories in which workloads can write to the EPHEMERAL partition. /opt
// is an overlay whose changes are stored there.
var ephemeralRoots = []string{constants.EphemeralMountPoint, "/opt"}

// systemPaths belong to Talos, Kubernetes or a CNI, which create them again after a wipe.
var systemPaths = []string{
	"/opt/cni", "/opt/containerd",
	"/var/log", "/var/run", "/var/system",
	"/var/lib/calico", "/var/lib/cilium", "/var/lib/cni", "/var/lib/containerd",
	constants.EtcdDataPath, constants.EtcdRecoverySnapshotPath,
	kubeletDir + "/checkpoints", kubeletDir + "/device-plugins", kubeletDir + "/image_manager", kubeletDir + "/pki",
	kubeletDir + "/plugins", kubeletDir + "/plugins_registry", kubeletDir + "/pod-resources", kubeletDir + "/pods",
	kubeletDir + "/seccomp",
}

// EphemeralVolumes returns the paths of the workload data that [Client.WipeEphemeral] would erase,
// such as hostPath and local volumes. It reads the disk, so it works without the Kubernetes API.
// Anything that is not known to belong to the system counts as workload data.
func (c *Client) EphemeralVolumes(ctx context.Context) ([]string, error) {
	const op = "list the volumes on the EPHEMERAL partition"
	ctx, cancel := context.WithTimeout(ctx, CommandTimeout)
	defer cancel()
	resp, err := client.FilterMessages(c.machine.Mounts(ctx, &emptypb.Empty{}))
	if err != nil {
		return nil, c.classify(ctx, op, err)
	}
	devices := map[string]string{}
	for _, message := range resp.GetMessages() {
		for _, mount := range message.GetStats() {
			devices[mount.GetMountedOn()] = mount.GetFilesystem()
		}
	}
	cfg, err := c.Config(ctx)
	if err != nil {
		return nil, err
	}
	var configured []string
	if raw := cfg.RawV1Alpha1(); raw != nil && raw.MachineConfig != nil {
		for _, file := range raw.MachineConfig.MachineFiles {
			configured = append(configured, path.Clean(file.FilePath))
		}
	}
	volumes, err := findVolumes(devices, configured, func(dir string) ([]*machinepb.FileInfo, error) { return c.listFiles(ctx, dir) })
	return volumes, c.classify(ctx, op, err)
}

// findVolumes returns the sorted paths of the workload data on EPHEMERAL. devices maps each mount
// point to its device, configured are the paths in machine.files, which Talos writes at every boot,
// and list returns the entries of a directory.
func findVolumes(devices map[string]string, configured []string, list func(dir string) ([]*machinepb.FileInfo, error)) ([]string, error) {
	ephemeral, mounted := devices[constants.EphemeralMountPoint]
	if !mounted {
		return nil, errNotMounted
	}
	search := volumeSearch{list: list, ignored: slices.Concat(systemPaths, configured)}
	for mountPoint, device := range devices {
		if device != ephemeral {
			search.ignored = append(search.ignored, mountPoint)
		}
	}
	var err error
	for _, root := range ephemeralRoots {
		err = errors.Join(err, search.visitShared(root))
	}
	slices.Sort(search.found)
	return search.found, err
}

type volumeSearch struct {
	list func(dir string) ([]*machinepb.FileInfo, error)
	// ignored holds the system's paths and the mount points of other devices.
	ignored []string
	found   []string
}

// visitShared searches a directory that holds ignored paths, and possibly workload data.
func (s *volumeSearch) visitShared(dir string) error {
	entries, err := s.list(dir)
	if err != nil {
		return err
	}
	for _, entry := range entries {
		name := entry.GetName()
		holdsIgnored := slices.ContainsFunc(s.ignored, func(p string) bool { return strings.HasPrefix(p, name+"/") })
		switch {
		case slices.Contains(s.ignored, name):
		case !entry.GetIsDir():
			// The kubelet's state files differ between versions.
			if fs.FileMode(entry.GetMode()).IsRegular() && path.Dir(name) != kubeletDir {
				s.found = append(s.found, name)
			}
		case holdsIgnored:
			err = s.visitShared(name)
		default:
			err = s.visitWorkload(name)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// visitWorkload records dir as a volume. If dir holds only directories, as that of a provisioner
// does, it records each of those instead.
func (s *volumeSearch) visitWorkload(dir string) error {
	entries, err := s.list(dir)
	if err != nil {
		return err
	}
	if slices.ContainsFunc(entries, func(entry *machinepb.FileInfo) bool { return !entry.GetIsDir() }) {
		s.found = append(s.found, dir)
		return nil
	}
	for _, entry := range entries {
		s.found = append(s.found, entry.GetName())
	}
	return nil
}

// localVolumePartitions returns the partition of the local-path plugin, if the machine has one. A reset
// must wipe it; otherwise the machine's next tenant would find the data.
func (c *Client) localVolumePartitions(ctx context.Context) ([]*machinepb.ResetPartitionSpec, error) {
	const id = constants.UserVolumePrefix + cloudv1.LocalVolume
	volume, err := safe.StateGetByID[*block.VolumeStatus](ctx, c.cosi, id)
	// Talos denies access to the resource types that it does not know. This one was added in 1.8.
	if state.IsNotFoundError(err) || status.Code(err) == codes.PermissionDenied {
		return nil, nil
	}
	if err != nil || volume.TypedSpec().Location == "" {
		return nil, err
	}
	return []*machinepb.ResetPartitionSpec{{Label: id, Wipe: true}}, nil
}
