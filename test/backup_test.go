//go:build integration

package test

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// run runs freehold and returns its output.
func run(t *testing.T, args ...string) string {
	t.Helper()
	return proctest.Run(t, proctest.Command(t, "freehold", args...))
}

// A restored server does not know about machines added after the backup. It must not touch them, and
// adopts them on request.
func TestRestoredServerDestroysNothing(t *testing.T) {
	t.Parallel()
	sim := startSim(t, 4)
	lost := startServer(t, t.TempDir())
	lost.register(t, sim.Addresses)
	lost.create(t, "prod", 1, 1)
	lost.untilActive(t, "prod", 2)
	file := filepath.Join(t.TempDir(), "freehold.backup")
	run(t, "backup", file, "--data", lost.dir)
	if info, err := os.Stat(file); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("the backup's mode: %v, %v", info.Mode(), err)
	}

	lost.change(t, "/api/v1/tenants/prod/node-groups/prod-worker", func(spec map[string]any) { spec["count"] = 2 })
	lost.untilActive(t, "prod", 3)
	revision := lost.want(http.StatusOK, "GET", "/api/v1/tenants", "").num("metadata.resourceVersion")
	before := map[string]simMachine{}
	for _, m := range sim.machines(t) {
		if m.Endpoint != "" {
			before[m.Address] = m
		}
	}
	if len(before) != 3 {
		t.Fatalf("machines of the tenant: %+v", before)
	}
	lost.Kill()

	dir := filepath.Join(t.TempDir(), "data")
	run(t, "restore", file, "--data", dir)
	if out, err := proctest.Command(t, "freehold", "restore", file, "--data", dir).CombinedOutput(); err == nil {
		t.Errorf("restore into a used directory succeeded: %s", out)
	}
	p := startServer(t, dir)
	if p.fingerprint != lost.fingerprint {
		t.Error("the restored server has a different TLS key")
	}
	if status, data := p.call("GET", fmt.Sprintf("/api/v1/tenants/prod/events?watch=true&resourceVersion=%d", revision), ""); status != http.StatusGone {
		t.Errorf("watch from a revision of the lost server: %d %s", status, data)
	}
	const difference = "/api/v1/differences/tenant-prod"
	wait.Until(t, "the server finds the tenant that changed after the backup", func() (string, bool) {
		status, data := p.call("GET", difference, "")
		return string(data), status == http.StatusOK && strings.Contains(string(data), "worker members")
	})
	if o := p.want(http.StatusOK, "GET", "/api/v1/tenants/prod", ""); !o.bool("spec.paused") {
		t.Errorf("the tenant is not paused: %s", o.json())
	}
	p.change(t, difference, func(spec map[string]any) { spec["resolution"] = "Accept" })
	wait.Until(t, "the tenant adopts the worker and resumes", func() (string, bool) {
		o := p.want(http.StatusOK, "GET", "/api/v1/tenants/prod", "")
		return o.json(), !o.bool("spec.paused") && o.num("status.machines.total") == 3
	})
	p.untilReady(t, "prod")
	for _, m := range sim.machines(t) {
		if old, ok := before[m.Address]; ok && (m.BootID != old.BootID || m.Resets != old.Resets) {
			t.Errorf("machine %s was %+v, and is %+v", m.Address, old, m)
		} else if !ok && m.Endpoint != "" {
			t.Errorf("the free machine %s was installed", m.Address)
		}
	}
}
