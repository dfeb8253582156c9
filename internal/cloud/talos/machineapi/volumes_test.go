package machineapi

import (
	"errors"
	"io/fs"
	"slices"
	"strings"
	"testing"
	"testing/fstest"

	machinepb "github.com/siderolabs/talos/pkg/machinery/api/machine"
)

func TestFindVolumes(t *testing.T) {
	const system = "opt/cni/bin/flannel var/lib/etcd/member/snap/db var/lib/etcd.snapshot var/lib/containerd/meta.db " +
		"var/lib/kubelet/cpu_manager_state var/lib/kubelet/pods/uid/etc-hosts var/log/pods/a.log var/mnt/ "
	devices := map[string]string{"/var": "/dev/sda4", "/opt": "overlay", "/var/mnt/disk": "/dev/sdb1", "/var/mnt/bind": "/dev/sda4"}
	for name, c := range map[string]struct{ files, want string }{
		"only the system":       {"", ""},
		"unused provisioner":    {"var/local-path-provisioner/", ""},
		"provisioned volumes":   {"var/lpp/pvc-1_db_data/x var/lpp/pvc-2_db_log/", "/var/lpp/pvc-1_db_data /var/lpp/pvc-2_db_log"},
		"hostPath":              {"var/lib/postgres/PG_VERSION var/lib/postgres/base/1", "/var/lib/postgres"},
		"single file":           {"var/app.db", "/var/app.db"},
		"machine.files":         {"var/etc/audit/policy.yaml var/etc/audit/other", "/var/etc/audit/other"},
		"in the overlay":        {"opt/data/x", "/opt/data"},
		"in the kubelet's path": {"var/lib/kubelet/data/x", "/var/lib/kubelet/data"},
		"user volumes":          {"var/mnt/disk/x var/mnt/bind/x var/mnt/unmounted/x", "/var/mnt/bind /var/mnt/unmounted"},
	} {
		disk := fstest.MapFS{}
		for file := range strings.FieldsSeq(system + c.files) {
			if dir, ok := strings.CutSuffix(file, "/"); ok {
				disk[dir] = &fstest.MapFile{Mode: fs.ModeDir}
			} else {
				disk[file] = &fstest.MapFile{}
			}
		}
		got, err := findVolumes(devices, []string{"/var/etc/audit/policy.yaml"}, func(dir string) (files []*machinepb.FileInfo, err error) {
			entries, err := disk.ReadDir(dir[1:])
			for _, e := range entries {
				files = append(files, &machinepb.FileInfo{Name: dir + "/" + e.Name(), IsDir: e.IsDir(), Mode: uint32(e.Type())})
			}
			return files, err
		})
		if err != nil || !slices.Equal(got, strings.Fields(c.want)) {
			t.Errorf("%s: got %q, %v; want %q", name, got, err, c.want)
		}
	}

	unreadable := func(string) ([]*machinepb.FileInfo, error) { return nil, fs.ErrPermission }
	if _, err := findVolumes(devices, nil, unreadable); !errors.Is(err, fs.ErrPermission) {
		t.Errorf("unreadable disk: %v", err)
	}
	if _, err := findVolumes(nil, nil, unreadable); !errors.Is(err, errNotMounted) {
		t.Errorf("before EPHEMERAL is mounted: %v", err)
	}
}
