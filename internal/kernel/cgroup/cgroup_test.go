package cgroup

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

var limits = Limits{CPUMillicores: 1500, CPUWeight: 150, MemoryBytes: 96 << 20, OOMKillAll: true}

var limitFilesV2 = map[string]string{
	"cpu.weight": "150", "cpu.max": "150000 100000", "memory.max": "100663296", "memory.oom.group": "1",
}

func mountV2(root, dir string) string {
	return "30 24 0:26 " + root + " " + dir + " rw shared:4 - cgroup2 cgroup2 rw,nsdelegate\n"
}

func mountV1(dir, controllers string) string {
	return "31 25 0:27 / " + dir + " rw - cgroup cgroup rw," + controllers + "\n"
}

func writeFiles(t *testing.T, dir string, files map[string]string) {
	t.Helper()
	for name, content := range files {
		path := filepath.Join(dir, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, []byte(content), 0o600)); err != nil {
			t.Fatal(err)
		}
	}
}

func checkFiles(t *testing.T, dir string, files map[string]string) {
	t.Helper()
	for name, want := range files {
		if got, err := os.ReadFile(filepath.Join(dir, name)); err != nil || strings.TrimSpace(string(got)) != want {
			t.Errorf("%s = %q, %v; want %q", name, got, err, want)
		}
	}
}

func TestLocate(t *testing.T) {
	for name, c := range map[string]struct {
		mounts, membership string
		want               map[string]string
	}{
		"v2":        {mountV2("/", "/cg"), "0::/system.slice/a.service\n", map[string]string{unified: "/cg/system.slice/a.service"}},
		"container": {mountV2("/docker/1", "/cg"), "0::/docker/1/sub\n", map[string]string{unified: "/cg/sub"}},
		"namespace": {mountV2("/../..", "/cg"), "0::/\n", map[string]string{unified: "/cg"}},
		"hybrid": {
			mountV1("/cg/cpu,cpuacct", "cpu,cpuacct") + mountV1("/cg/memory", "memory") + mountV2("/", "/cg/unified"),
			"4:memory:/a\n3:cpu,cpuacct:/b\n0::/c\n",
			map[string]string{"cpu": "/cg/cpu,cpuacct/b", "cpuacct": "/cg/cpu,cpuacct/b", "memory": "/cg/memory/a"},
		},
	} {
		if diff := cmp.Diff(c.want, locate(c.mounts, c.membership)); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}

func TestUnavailable(t *testing.T) {
	for name, c := range map[string]struct{ mounts, membership string }{
		"no cgroups":    {},
		"memory only":   {mountV1(t.TempDir(), "memory"), "3:memory:/\n"},
		"not mounted":   {"", "0::/a\n"},
		"not writable":  {mountV2("/", t.TempDir()), "0::/missing\n"},
		"not delegated": {mountV2("/", t.TempDir()), "0::/\n"},
	} {
		r := open(c.mounts, c.membership, "leaf")
		if _, err := r.Subtree("vms", limits); !errors.Is(err, ErrUnavailable) || r.LimitsError() == nil {
			t.Errorf("%s: Subtree = %v, want ErrUnavailable", name, err)
		}
		g := r.Group("1")
		if err := errors.Join(g.Create(limits), g.Remove()); err != nil || g.Stats() != (Stats{}) {
			t.Errorf("%s: group without limits: %+v, %v", name, g.Stats(), err)
		}
	}
}

// A plain directory stands in for the cgroup file system.
func TestV2(t *testing.T) {
	for _, own := range []string{"/service", "/service/leaf"} {
		mount := t.TempDir()
		service, dir := filepath.Join(mount, "service"), filepath.Join(mount, "service/vms/1")
		writeFiles(t, service, map[string]string{"cgroup.subtree_control": "", "vms/cgroup.subtree_control": "", "vms/cpu.weight": ""})
		writeFiles(t, dir, map[string]string{
			"cpu.weight": "", "cpu.max": "", "memory.max": "", "memory.oom.group": "",
			"cpu.stat":       "usage_usec 2500000\nuser_usec 1\n",
			"memory.current": "1000\n",
			"memory.stat":    "anon 1\ninactive_file 400\n",
			"memory.events":  "low 0\noom 1\noom_kill 1\n",
			"cgroup.procs":   "12\n34\n",
		})
		r, err := open(mountV2("/", mount), "0::"+own+"\n", "leaf").Subtree("vms", Limits{CPUWeight: 2000})
		if err != nil {
			t.Fatal(err)
		}
		g := r.Group("1")
		if err := g.Create(limits); err != nil {
			t.Fatal(err)
		}
		checkFiles(t, service, map[string]string{
			"cgroup.subtree_control": "+cpu +memory", "vms/cgroup.subtree_control": "+cpu +memory", "vms/cpu.weight": "2000",
		})
		checkFiles(t, dir, limitFilesV2)
		if got := g.ProcsFiles(); !slices.Equal(got, []string{filepath.Join(dir, "cgroup.procs")}) {
			t.Errorf("ProcsFiles = %v", got)
		}
		if got := g.ExecFiles(); !slices.Equal(got, g.ProcsFiles()) {
			t.Errorf("ExecFiles = %v", got)
		}
		if got := r.Self().ProcsFiles(); !slices.Equal(got, []string{filepath.Join(mount, own, "cgroup.procs")}) {
			t.Errorf("Self().ProcsFiles = %v", got)
		}
		if got, want := g.Stats(), (Stats{CPU: 2500 * time.Millisecond, MemoryBytes: 600, OOMKilled: true}); got != want {
			t.Errorf("Stats = %+v, want %+v", got, want)
		}
		if got := g.PIDs(); !slices.Equal(got, []int{12, 34}) {
			t.Errorf("PIDs = %v", got)
		}
	}
}
