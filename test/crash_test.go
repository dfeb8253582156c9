//go:build integration && soak

package test

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"
)

func testRandomKills(t *testing.T, kills int) {
	seed := uint64(time.Now().UnixNano())
	t.Logf("seed %d", seed)
	rng := rand.New(rand.NewPCG(seed, 0))
	sim := startSim(t, 8)
	p := startServer(t, t.TempDir())
	p.register(t, sim.Addresses)
	crash := func(limit time.Duration) {
		pause(t, time.Duration(rng.Int64N(int64(limit))))
		assertOneTofuPerTenant(t, p.dir)
		p.crash(t)
	}

	p.create(t, "a", 1, 2)
	for range kills {
		crash(1200 * time.Millisecond)
	}
	p.create(t, "b", 1, 1)
	for range kills {
		crash(800 * time.Millisecond)
	}
	p.untilActive(t, "a", 3)
	p.untilActive(t, "b", 2)

	p.change(t, "/api/v1/tenants/a/node-groups/a-control-plane", func(spec map[string]any) { spec["count"] = 3 })
	p.change(t, "/api/v1/tenants/a/node-groups/a-worker", func(spec map[string]any) { spec["count"] = 1 })
	for range kills {
		crash(1200 * time.Millisecond)
	}
	p.untilActive(t, "a", 4)
	p.change(t, "/api/v1/tenants/a/node-groups/a-control-plane", func(spec map[string]any) { spec["count"] = 1 })
	for range kills {
		crash(1200 * time.Millisecond)
	}
	p.untilActive(t, "a", 2)
	_, kubeconfig := p.call("GET", "/api/v1/tenants/a/kubeconfig", "")
	if out := kubectl(t, kubeconfig, "get", "--raw", "/readyz"); strings.TrimSpace(out) != "ok" {
		t.Errorf("/readyz = %s, want ok", out)
	}

	p.want(http.StatusOK, "DELETE", "/api/v1/tenants/a", "")
	p.want(http.StatusOK, "DELETE", "/api/v1/tenants/b", "")
	for range kills {
		crash(800 * time.Millisecond)
	}
	p.untilGone(t, "a")
	p.untilGone(t, "b")
	for _, m := range sim.machines(t) {
		if m.Stage != "maintenance" {
			t.Errorf("machine %s is an orphan: %+v", m.Address, m)
		}
	}
	assertNothingLeaked(t, p)
}

// pause delays the next fault. Do not use it to wait for a condition.
func pause(t *testing.T, d time.Duration) {
	t.Helper()
	select {
	case <-time.After(d):
	case <-t.Context().Done():
	}
}

func isTofu(pid string) bool {
	exe, err := os.Readlink(filepath.Join("/proc", pid, "exe"))
	return err == nil && filepath.Base(exe) == "tofu"
}

func parentOf(pid string) string {
	status, _ := os.ReadFile(filepath.Join("/proc", pid, "status"))
	_, rest, _ := strings.Cut(string(status), "\nPPid:\t")
	parent, _, _ := strings.Cut(rest, "\n")
	return parent
}

// assertOneTofuPerTenant checks that no two tofu processes share a tenant's working directory.
func assertOneTofuPerTenant(t *testing.T, dir string) {
	t.Helper()
	seen := map[string]string{}
	procs, err := os.ReadDir("/proc")
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range procs {
		if _, err := strconv.Atoi(d.Name()); err != nil {
			continue
		}
		// A child of tofu looks like tofu between fork and exec.
		if !isTofu(d.Name()) || isTofu(parentOf(d.Name())) {
			continue
		}
		cwd, err := os.Readlink(filepath.Join("/proc", d.Name(), "cwd"))
		if err != nil || !strings.HasPrefix(cwd, dir) || strings.HasPrefix(filepath.Base(cwd), "template-") {
			continue // All tenants read their state in the template directory.
		}
		if other, ok := seen[cwd]; ok {
			t.Errorf("two tofu processes in %s: %s", cwd, fmt.Sprint(other, " and ", d.Name()))
		}
		seen[cwd] = d.Name()
	}
}
