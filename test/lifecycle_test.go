//go:build integration

package test

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// TestTenantLifecycleEndToEnd follows the lifecycle in the API specification, request by request.
func TestTenantLifecycleEndToEnd(t *testing.T) {
	t.Parallel()
	sim := startSim(t, 8)
	p := startServer(t, t.TempDir())
	p.register(t, sim.Addresses)

	// 1. User creates tenant.
	tenant := p.want(http.StatusCreated, "POST", "/api/v1/tenants", `{"metadata":{"name":"prod","labels":{"rezuscloud.io/environment":"prod"},
		"annotations":{"rezuscloud.io/description":"Production cluster"}},
		"spec":{"kubernetesVersion":"1.35.0","talosVersion":"1.12.6","podNetwork":["10.244.0.0/16"],"serviceNetwork":["10.96.0.0/12"],
		"plugins":{"cni":{"type":"flannel"},"csi":{"type":"none"}},
		"configPatches":[{"name":"label","patch":"machine:\n  nodeLabels:\n    tier: gold\n"}]}}`)
	if tenant.str("status.phase") != "forming" || tenant.bool("status.available") {
		t.Fatalf("want a forming, unavailable tenant: %s", tenant.json())
	}

	// 2. User creates node groups.
	cp := p.want(http.StatusCreated, "POST", "/api/v1/tenants/prod/node-groups",
		`{"metadata":{"labels":{"rezuscloud.io/role":"controlplane"}},"spec":{"count":3,"providerClass":"metal"}}`)
	if cp.str("metadata.name") != "prod-control-plane" {
		t.Fatalf("want the default control plane group name: %s", cp.json())
	}
	labels, _ := cp.at("metadata.labels").(map[string]any)
	if labels["rezuscloud.io/tenant"] != "prod" {
		t.Fatalf("want the tenant label: %s", cp.json())
	}
	p.want(http.StatusCreated, "POST", "/api/v1/tenants/prod/node-groups",
		`{"metadata":{"labels":{"rezuscloud.io/role":"worker"}},"spec":{"count":5,"providerClass":"metal","providerConfig":{}}}`)

	// 3 to 5. Apply, boot, join: forming → active.
	p.untilActive(t, "prod", 8)
	machines := p.want(http.StatusOK, "GET", "/api/v1/tenants/prod/machines?labelSelector=rezuscloud.io/role%3Dcontrolplane", "")
	if machines.num("total") != 3 {
		t.Fatalf("want three control plane machines: %s", machines.json())
	}

	// 6. User retrieves kubeconfig, and the cluster accepts it.
	status, kubeconfig := p.call("GET", "/api/v1/tenants/prod/kubeconfig", "")
	if status != http.StatusOK {
		t.Fatalf("kubeconfig: %d %s", status, kubeconfig)
	}
	out := kubectl(t, kubeconfig, "get", "nodes", "--no-headers")
	if n := strings.Count(out, " Ready "); n != 8 {
		t.Fatalf("want eight Ready nodes:\n%s", out)
	}
	if out := kubectl(t, kubeconfig, "get", "--raw", "/readyz"); strings.TrimSpace(out) != "ok" {
		t.Fatalf("/readyz: %s", out)
	}
	if out := kubectl(t, kubeconfig, "version"); !strings.Contains(out, "Server Version: v1.35.0") {
		t.Fatalf("kubectl version: %s", out)
	}

	// The result of a GET is a valid PUT body.
	for _, path := range []string{"/api/v1/tenants/prod", "/api/v1/tenants/prod/node-groups/prod-worker", "/api/v1/tenants/prod/node-groups/prod-control-plane"} {
		wait.Until(t, "PUT "+path+" unchanged", func() (string, bool) {
			before := p.want(http.StatusOK, "GET", path, "")
			status, data := p.call("PUT", path, before.json())
			switch status {
			case http.StatusOK:
				return "", true
			case http.StatusConflict: // a status was written in between
				return string(data), false
			}
			t.Fatalf("no-op PUT: %d %s", status, data)
			return "", true
		})
	}

	restartOnce(t, p, sim, machines.items()[:2])

	// 7. User deletes tenant.
	deleted := p.want(http.StatusOK, "DELETE", "/api/v1/tenants/prod", "")
	finalizers := fmt.Sprint(deleted.at("metadata.finalizers"))
	if deleted.str("metadata.deletionTimestamp") == "" || !strings.Contains(finalizers, "rezuscloud.io/machines") || !strings.Contains(finalizers, "rezuscloud.io/secrets") {
		t.Fatalf("want a deletion timestamp and finalizers: %s", deleted.json())
	}
	p.untilGone(t, "prod")
	for _, m := range sim.machines(t) {
		if m.Stage != "maintenance" {
			t.Errorf("machine %s was not reset: %+v", m.Address, m)
		}
	}
	assertNothingLeaked(t, p)
}

// restartOnce restarts machines of prod while the server crashes. Each must boot exactly once.
func restartOnce(t *testing.T, p *server, sim *simulator, machines []object) {
	t.Helper()
	boots := func() map[string]int {
		out := map[string]int{}
		for _, m := range sim.machines(t) {
			out[m.Address+":50000"] = m.Boots
		}
		return out
	}
	before := boots()
	path := func(m object) string { return "/api/v1/tenants/prod/machines/" + m.str("metadata.name") }
	for _, m := range machines {
		p.want(http.StatusAccepted, "POST", path(m)+"/restart", "")
	}
	p.crash(t)
	for i, m := range machines {
		wait.Until(t, "restart", func() (string, bool) {
			if now := p.want(http.StatusOK, "GET", path(m), ""); now.str("spec.restart.finishedAt") == "" {
				return now.json(), false
			}
			return "", true
		})
		if i == 0 {
			p.crash(t)
		}
	}
	for _, m := range machines {
		address := m.str("spec.managementAddress")
		if n := boots()[address] - before[address]; n != 1 {
			t.Errorf("machine %s booted %d times for one restart", address, n)
		}
	}
}

// kubectl runs kubectl and returns its output.
func kubectl(t *testing.T, kubeconfig []byte, args ...string) string {
	t.Helper()
	out, err := tryKubectl(t, kubeconfig, args...)
	if err != nil {
		t.Fatalf("kubectl %s: %v\n%s", strings.Join(args, " "), err, out)
	}
	return out
}

func tryKubectl(t *testing.T, kubeconfig []byte, args ...string) (string, error) {
	t.Helper()
	program := proctest.Tool(t, "kubectl")
	file := filepath.Join(t.TempDir(), "kubeconfig")
	if err := os.WriteFile(file, kubeconfig, 0o600); err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(program, append([]string{"--kubeconfig", file}, args...)...)
	cmd.Env = append(os.Environ(), "HOME="+t.TempDir())
	out, err := cmd.CombinedOutput()
	return string(out), err
}
