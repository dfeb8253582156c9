package cgroup

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func TestLocate(t *testing.T) {
	for name, c := range map[string]struct {
		mounts, own string
		unified     string
		controllers map[string]string
	}{
		"version 2": {
			mounts:  "30 24 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n",
			own:     "0::/system.slice/metald.service\n",
			unified: "/sys/fs/cgroup/system.slice/metald.service", controllers: map[string]string{},
		},
		"version 1": {
			mounts: "31 25 0:27 / /sys/fs/cgroup/cpu,cpuacct rw shared:5 - cgroup cgroup rw,cpu,cpuacct\n" +
				"32 25 0:28 / /sys/fs/cgroup/memory rw shared:6 - cgroup cgroup rw,memory\n" +
				"33 25 0:29 / /sys/fs/cgroup/unified rw shared:7 - cgroup2 cgroup2 rw\n",
			own:     "4:memory:/a\n3:cpu,cpuacct:/b\n0::/c\n",
			unified: "/sys/fs/cgroup/unified/c",
			controllers: map[string]string{
				"cpu": "/sys/fs/cgroup/cpu,cpuacct/b", "cpuacct": "/sys/fs/cgroup/cpu,cpuacct/b", "memory": "/sys/fs/cgroup/memory/a",
			},
		},
		"in a container": {
			mounts:  "30 24 0:26 /docker/1 /sys/fs/cgroup ro - cgroup2 cgroup rw\n",
			own:     "0::/docker/1/sub\n",
			unified: "/sys/fs/cgroup/sub", controllers: map[string]string{},
		},
		"in a namespace": {
			mounts:  "30 24 0:26 /../.. /sys/fs/cgroup ro - cgroup2 cgroup rw\n",
			own:     "0::/\n",
			unified: "/sys/fs/cgroup", controllers: map[string]string{},
		},
	} {
		t.Run(name, func(t *testing.T) {
			unified, controllers := locate(c.mounts, c.own)
			if unified != c.unified || !cmp.Equal(controllers, c.controllers) {
				t.Errorf("found %q %v", unified, controllers)
			}
		})
	}
}

var limits = Limits{CPUMillicores: 1500, MemoryBytes: 96 << 20}

// Version 2 on plain folders, whose files behave as far as they are written.
func TestVersion2(t *testing.T) {
	own := t.TempDir()
	folder := func(dir string, files ...string) {
		for _, f := range files {
			if err := os.WriteFile(filepath.Join(dir, f), nil, 0o600); err != nil {
				t.Fatal(err)
			}
		}
	}
	content := func(path string) string {
		data, err := os.ReadFile(filepath.Join(own, path))
		if err != nil {
			t.Fatal(err)
		}
		return string(data)
	}
	if _, err := openV2(own, "freehold"); err == nil {
		t.Fatal("a folder that is no control group was taken")
	}
	for _, dir := range []string{"freehold", "freehold/1", "freehold-daemon"} {
		if err := os.MkdirAll(filepath.Join(own, dir), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	folder(own, "cgroup.subtree_control")
	folder(filepath.Join(own, "freehold"), "cgroup.subtree_control", "cpu.weight")
	folder(filepath.Join(own, "freehold/1"), "cpu.max", "cpu.weight", "memory.max", "cgroup.procs")
	// Also from the leaf that it moved itself to, before it was started again.
	r, err := openV2(filepath.Join(own, "freehold-daemon"), "freehold")
	if err != nil {
		t.Fatal(err)
	}
	join, err := r.Create("1", limits)
	if err != nil || len(join) != 1 || join[0] != filepath.Join(own, "freehold/1/cgroup.procs") {
		t.Fatalf("%v %v", join, err)
	}
	for path, want := range map[string]string{
		"cgroup.subtree_control": "+cpu +memory", "freehold/cgroup.subtree_control": "+cpu +memory",
		"freehold/cpu.weight": "2000", "freehold/1/cpu.weight": "150", "freehold/1/cpu.max": "150000 100000", "freehold/1/memory.max": "100663296",
	} {
		if got := content(path); got != want {
			t.Errorf("%s is %q, want %q", path, got, want)
		}
	}
}
