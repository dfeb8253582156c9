package talosim

import (
	"fmt"
	"io/fs"
	"maps"
	"path"
	"slices"
	"strings"

	machineapi "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/constants"
	"github.com/siderolabs/talos/pkg/machinery/resources/block"
	"google.golang.org/grpc"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/runtime"

	"freehold.dev/freehold/internal/talosim/kubeapi"
)

const etcdDatabasePath = constants.EtcdDataPath + "/member/snap/db"

// systemDirs are directories that Talos and the kubelet create on the EPHEMERAL partition.
var systemDirs = []string{
	"/opt/cni/bin", "/var/log/pods", "/var/system/overlays", "/var/lib/cni", "/var/lib/containerd",
	"/var/lib/kubelet/pods", constants.EtcdDataPath, constants.UserVolumeMountPoint,
}

// reconcileVolumes writes to each hostPath or local volume on the machines that it is available on,
// as a workload would. The data stays on the disk when the Kubernetes object is deleted.
func (c *cluster) reconcileVolumes(views []view, alive map[string]bool) {
	for _, o := range c.kube.List(kubeapi.PersistentVolumes, "") {
		var volume corev1.PersistentVolume
		if runtime.DefaultUnstructuredConverter.FromUnstructured(o.Object, &volume) != nil {
			continue
		}
		dir := kubeapi.String(o, "spec", "hostPath", "path") + kubeapi.String(o, "spec", "local", "path")
		for _, v := range views {
			if dir != "" && alive[v.hostname] && availableOn(volume.Spec.NodeAffinity, v.hostname) {
				v.m.WriteVolume(dir)
			}
		}
	}
}

// availableOn reports whether an affinity allows a Node. It understands only lists of host names.
func availableOn(affinity *corev1.VolumeNodeAffinity, hostname string) bool {
	if affinity == nil || affinity.Required == nil {
		return true
	}
	namesHost := func(r corev1.NodeSelectorRequirement) bool { return slices.Contains(r.Values, hostname) }
	return slices.ContainsFunc(affinity.Required.NodeSelectorTerms, func(term corev1.NodeSelectorTerm) bool {
		return slices.ContainsFunc(slices.Concat(term.MatchExpressions, term.MatchFields), namesHost)
	})
}

// WriteVolume creates a file in a directory of an installed machine, as a workload would.
func (m *Machine) WriteVolume(dir string) {
	dir = path.Join("/", dir)
	if !slices.Contains(m.Volumes(), dir) {
		m.updateDisk(func(d *disk) { d.Volumes = append(slices.Clone(d.Volumes), dir) })
	}
}

// Volumes returns the directories that hold the data of workloads.
func (m *Machine) Volumes() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.rec.Disk == nil {
		return slices.Clone(m.rec.Leftovers)
	}
	return slices.Clone(m.rec.Disk.Volumes)
}

// userMounts returns the mount points of the user volumes that have their own partition or disk.
func (s *session) userMounts() (mounts []string) {
	cfg, _ := s.config()
	if cfg == nil {
		return nil
	}
	for _, volume := range cfg.UserVolumeConfigs() {
		if volume.Type().ValueOr(block.VolumeTypePartition) != block.VolumeTypeDirectory {
			mounts = append(mounts, path.Join(constants.UserVolumeMountPoint, volume.Name()))
		}
	}
	return mounts
}

// putUserVolumes publishes the status of the volumes in [session.userMounts].
func (s *session) putUserVolumes() {
	for _, mount := range s.userMounts() {
		v := block.NewVolumeStatus(block.NamespaceName, constants.UserVolumePrefix+path.Base(mount))
		v.TypedSpec().Phase = block.VolumePhaseReady
		v.TypedSpec().Location = "/dev/disk/by-partlabel/" + v.Metadata().ID()
		s.put(v)
	}
}

// outside reports whether dir is neither one of the mount points nor below one.
func outside(mounts []string, dir string) bool {
	return !slices.ContainsFunc(mounts, func(mount string) bool { return strings.HasPrefix(dir+"/", mount+"/") })
}

// files returns the simulated files and directories, by path.
func (s *session) files() map[string]*machineapi.FileInfo {
	files := map[string]*machineapi.FileInfo{}
	addDir := func(dir string) {
		for ; dir != "/"; dir = path.Dir(dir) {
			files[dir] = &machineapi.FileInfo{Name: dir, IsDir: true, Mode: uint32(fs.ModeDir | 0o755)}
		}
	}
	addFile := func(name string, size int) {
		addDir(path.Dir(name))
		files[name] = &machineapi.FileInfo{Name: name, Size: int64(size), Mode: 0o600}
	}
	for _, dir := range slices.Concat(systemDirs, s.userMounts()) {
		addDir(dir)
	}
	for _, dir := range s.m.Volumes() {
		addFile(path.Join(dir, "data"), 1)
	}
	if upload := s.m.etcdUpload(); upload != nil {
		addFile(constants.EtcdRecoverySnapshotPath, len(upload))
	}
	if s.m.etcdMemberID() != 0 {
		addFile(etcdDatabasePath, len(s.cluster.database()))
	}
	return files
}

// List implements the machine API, without recursion, for the EPHEMERAL partition of a control plane.
func (*machineService) List(in *machineapi.ListRequest, out grpc.ServerStreamingServer[machineapi.FileInfo]) error {
	s := sessionFrom(out.Context())
	root := path.Clean(in.GetRoot())
	files := s.files()
	if mounted := s.hasService("etcd"); !mounted || files[root] == nil {
		return fmt.Errorf("lstat %s: no such file or directory", root)
	}
	for _, name := range slices.Sorted(maps.Keys(files)) {
		if name != root && path.Dir(name) != root {
			continue
		}
		file := files[name]
		file.RelativeName = path.Base(name)
		if name == root && file.IsDir {
			file.RelativeName = "."
		}
		if err := out.Send(file); err != nil {
			return err
		}
	}
	return nil
}
