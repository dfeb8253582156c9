//go:build integration

package cgroup

import (
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
)

// The kernel of this machine decides which version is tried.
func TestAProcessInAGroupIsLimited(t *testing.T) {
	r, err := Open("freehold-test-" + strconv.Itoa(os.Getpid()))
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := r.Close(); err != nil {
			t.Error(err)
		}
	}()
	for range 2 {
		if _, err := r.Create("1", limits); err != nil {
			t.Fatal(err)
		}
	}
	join, err := r.Create("1", limits)
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command("cat")
	in, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	for _, path := range join {
		if err := os.WriteFile(path, []byte(strconv.Itoa(cmd.Process.Pid)), 0); err != nil {
			t.Fatal(err)
		}
	}
	groups, err := os.ReadFile("/proc/" + strconv.Itoa(cmd.Process.Pid) + "/cgroup")
	if err != nil || strings.Count(string(groups), filepath.Base(r.dirs[0])+"/1\n") != len(r.dirs) {
		t.Errorf("the process is in %s: %v", groups, err)
	}
	if err := r.Remove("1"); err == nil {
		t.Error("a group with a process was removed")
	}
	want := []string{"cpu.weight=150", "cpu.max=150000 100000", "memory.max=100663296"}
	if !r.v2 {
		want = []string{"cpu.shares=1536", "cpu.cfs_quota_us=150000", "cpu.cfs_period_us=100000", "memory.limit_in_bytes=100663296"}
	}
	for _, w := range want {
		name, value, _ := strings.Cut(w, "=")
		dir := r.dirs[0]
		if strings.HasPrefix(name, "memory.") {
			dir = r.dirs[len(r.dirs)-1]
		}
		if got, err := os.ReadFile(filepath.Join(dir, "1", name)); err != nil || strings.TrimSpace(string(got)) != value {
			t.Errorf("%s is %s, want %s: %v", name, got, value, err)
		}
	}
	in.Close()
	cmd.Wait()
	for range 2 {
		if err := r.Remove("1"); err != nil {
			t.Fatal(err)
		}
	}
}
