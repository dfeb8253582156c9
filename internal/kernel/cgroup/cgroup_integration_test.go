//go:build integration

package cgroup

import (
	"os"
	"os/exec"
	"slices"
	"strconv"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
)

// This test covers whichever cgroup version the host uses.
func TestLimitsAndStats(t *testing.T) {
	r, err := Open("freehold-test").Subtree("freehold-test-"+strconv.Itoa(os.Getpid()), Limits{})
	if err != nil {
		t.Fatal(err)
	}
	t.Log("cgroup version", r.Version())
	defer func() {
		if err := r.Close(); err != nil {
			t.Error(err)
		}
	}()
	g := r.Group("1")
	for range 2 {
		if err := g.Create(limits); err != nil {
			t.Fatal(err)
		}
	}
	if g.isV2() {
		checkFiles(t, g.dirs[unified], limitFilesV2)
	} else {
		checkFiles(t, g.dirs["cpu"], map[string]string{"cpu.shares": "1536", "cpu.cfs_quota_us": "150000", "cpu.cfs_period_us": "100000"})
		checkFiles(t, g.dirs["memory"], map[string]string{"memory.limit_in_bytes": "100663296"})
	}

	cmd := exec.Command("cat")
	in, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	child := proctest.Start(t, cmd)
	pid := strconv.Itoa(child.PID())
	for _, path := range g.ProcsFiles() {
		if err := os.WriteFile(path, []byte(pid), 0); err != nil {
			t.Fatal(err)
		}
	}
	for _, dir := range g.dirs {
		checkFiles(t, dir, map[string]string{"cgroup.procs": pid})
	}
	if got := g.PIDs(); !slices.Equal(got, []int{child.PID()}) {
		t.Errorf("PIDs = %v, want %s", got, pid)
	}
	if err := g.Remove(); err == nil {
		t.Error("Remove succeeded with a running process")
	}
	in.Close()
	child.Wait()
	if s := g.Stats(); s.CPU <= 0 || s.OOMKilled {
		t.Errorf("Stats = %+v", s)
	}
	for range 2 {
		if err := g.Remove(); err != nil {
			t.Fatal(err)
		}
	}
}
