//go:build integration

package qemu_test

import (
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest"
)

func TestMemoryLimitFollowsAGrownDisk(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	m := r.Machine("a", 1, diskBytes)
	m.Paused = true
	mustLaunch(t, r, m)
	limitMiB := func() (n int) {
		for _, procs := range r.Config.Cgroups.Group("1").ProcsFiles() {
			for _, name := range []string{"memory.max", "memory.limit_in_bytes"} {
				if text, err := os.ReadFile(filepath.Join(filepath.Dir(procs), name)); err == nil {
					n, _ = strconv.Atoi(strings.TrimSpace(string(text)))
				}
			}
		}
		return n >> 20
	}
	before := limitMiB()
	r.Close()
	r.Open()
	err := errors.Join(r.GrowDisk(t.Context(), "a", 1<<40), r.SwitchOverlays(t.Context(), "a", map[int]string{0: m.Disk.Path}))
	if after := limitMiB(); err != nil || after < before+512 || after > before+1024 {
		t.Errorf("the limit went from %d to %d MiB, want about 512 more; error %v", before, after, err)
	}
}
