//go:build integration && soak

//soak:part tenant-scenarios

package test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/wait"
)

func TestConcurrentTenants(t *testing.T) {
	t.Parallel()
	testConcurrentTenants(t, 3)
}

func TestScalingAndEndpointChange(t *testing.T) {
	t.Parallel()
	sim := startSim(t, 6)
	p := startServer(t, t.TempDir())
	p.register(t, sim.Addresses)
	p.create(t, "prod", 1, 2)
	p.untilActive(t, "prod", 3)
	boots := p.bootIDs(t, sim, "prod")

	// Scaling up must not restart the existing machines.
	p.change(t, "/api/v1/tenants/prod/node-groups/prod-worker", func(spec map[string]any) { spec["count"] = 3 })
	p.change(t, "/api/v1/tenants/prod/node-groups/prod-control-plane", func(spec map[string]any) { spec["count"] = 3 })
	p.untilActive(t, "prod", 6)
	after := p.bootIDs(t, sim, "prod")
	for address, id := range boots {
		if after[address] != id {
			t.Errorf("machine %s was restarted by a scale-up", address)
		}
	}

	// Changing the endpoint must not reset or replace any machine.
	resets := 0
	for _, m := range sim.machines(t) {
		resets += m.Resets
	}
	var kubeconfig []byte
	for _, slot := range []string{"1", "0"} {
		endpoint := "https://" + p.addressOf(t, "prod", "controlplane", slot) + ":6443"
		p.change(t, "/api/v1/tenants/prod", func(spec map[string]any) { spec["controlPlaneEndpoint"] = endpoint })
		p.untilApplied(t, sim, "prod", endpoint)
		p.untilActive(t, "prod", 6)
		var status int
		status, kubeconfig = p.call("GET", "/api/v1/tenants/prod/kubeconfig", "")
		if status != http.StatusOK || !strings.Contains(string(kubeconfig), endpoint) {
			t.Errorf("want a kubeconfig for %s; status %d", endpoint, status)
		}
		if out := kubectl(t, kubeconfig, "get", "nodes", "--no-headers"); strings.Count(out, " Ready ") != 6 {
			t.Errorf("want six Ready nodes at %s:\n%s", endpoint, out)
		}
	}
	now := 0
	for _, m := range sim.machines(t) {
		now += m.Resets
	}
	if now != resets {
		t.Errorf("%d machines were reset by a change of the endpoint", now-resets)
	}

	// Scaling down resets each removed machine once.
	p.change(t, "/api/v1/tenants/prod/node-groups/prod-control-plane", func(spec map[string]any) { spec["count"] = 1 })
	p.change(t, "/api/v1/tenants/prod/node-groups/prod-worker", func(spec map[string]any) { spec["count"] = 1 })
	p.untilActive(t, "prod", 2)
	now = 0
	for _, m := range sim.machines(t) {
		now += m.Resets
	}
	if now != resets+4 {
		t.Errorf("four machines were removed, and %d were reset", now-resets)
	}
	if out := kubectl(t, kubeconfig, "get", "--raw", "/readyz"); strings.TrimSpace(out) != "ok" {
		t.Errorf("/readyz = %s after the scale-down, want ok", out)
	}
}

func TestUnreachableMachineBlocksOnlyItsTenant(t *testing.T) {
	t.Parallel()
	sim := startSim(t, 6)
	p := startServer(t, t.TempDir(), "--unreachable-after", "1s", "--apply-parallel", "1") // A stuck run would block all others.
	dead := sim.Addresses[0]
	sim.fault(t, dead, `{"kind":"network-hang"}`)
	p.want(http.StatusCreated, "POST", "/api/v1/tenants", `{"metadata":{"name":"stuck"},"spec":{"kubernetesVersion":"1.35.0","talosVersion":"1.12.6"}}`)
	p.want(http.StatusCreated, "POST", "/api/v1/tenants/stuck/node-groups",
		fmt.Sprintf(`{"metadata":{"labels":{"rezuscloud.io/role":"controlplane"}},"spec":{"count":1,"providerClass":"metal","providerConfig":{"address":%q}}}`, dead+":50000"))
	p.register(t, sim.Addresses[1:])
	p.create(t, "healthy", 1, 2)
	p.untilActive(t, "healthy", 3)
	wait.Until(t, "the condition names the machine", func() (string, bool) {
		o := p.want(http.StatusOK, "GET", "/api/v1/tenants/stuck", "")
		conditions, _ := json.Marshal(o.at("status.conditions"))
		return o.json(), o.str("status.phase") == "forming" && strings.Contains(string(conditions), "MachinesUnreachable") && strings.Contains(string(conditions), dead)
	})
	sim.fault(t, dead, "")
	p.untilActive(t, "stuck", 1)
}

func TestImportAndOperate(t *testing.T) {
	t.Parallel()
	const tenant = "/api/v1/tenants/prod"
	c, p := newForeignCluster(t, ""), startServer(t, t.TempDir())
	request, untouched := importRequest(c.talosconfig), c.untouched()
	p.register(t, []string{c.machines[1].Address().String()})

	preview := p.want(http.StatusOK, "POST", tenant+"/import?dryRun=true", request).json()
	if strings.Contains(preview, `"diff"`) || strings.Contains(preview, registryPassword) || !strings.Contains(preview, "node2") {
		t.Errorf("dry run: %s", preview)
	}
	p.want(http.StatusNotFound, "GET", tenant, "")

	p.want(http.StatusOK, "POST", tenant+"/import", request)
	p.crash(t)
	p.untilReady(t, "prod")
	untouched("after the import")
	p.wantRefusal(t, http.StatusConflict, "POST", tenant+"/import", request, "already exists")
	p.wantRefusal(t, http.StatusConflict, "POST", "/api/v1/tenants/other/import", request, `already managed as tenant "prod"`)
	if n := len(p.want(http.StatusOK, "GET", "/api/v1/machines", "").items()); n != 3 {
		t.Errorf("%d machines, want 3", n)
	}
	if status, log := p.call("GET", "/api/v1/audit", ""); status != http.StatusOK || !strings.Contains(string(log), "import-tenant") || strings.Contains(string(log), registryPassword) {
		t.Errorf("audit log: %d %s", status, log)
	}
	if status, data := p.call("GET", tenant+"/kubeconfig", ""); status != http.StatusOK {
		t.Errorf("kubeconfig: %d %s", status, data)
	}

	own := tenant + "/patches/imported-worker-0-settings"
	target := p.want(http.StatusOK, "GET", own, "").str("spec.targetMachine")
	patch := func(machine, text string) string {
		return fmt.Sprintf(`{"metadata":{"name":"own"},"spec":{"targetMachine":%q,"patch":%q}}`, machine, text)
	}
	p.wantRefusal(t, http.StatusBadRequest, "POST", tenant+"/patches", patch("10.0.0.9", "debug: true"), "spec.targetMachine")
	p.wantRefusal(t, http.StatusBadRequest, "POST", tenant+"/patches", patch(target, "cluster: {network: {dnsDomain: lan}}"), "dnsDomain cannot be changed")
	if diffs, _ := p.want(http.StatusCreated, "POST", tenant+"/patches?dryRun=true", patch(target, "debug: true")).at("dryRun.machines").([]any); len(diffs) != 1 {
		t.Errorf("a patch for one machine changes %v", diffs)
	}

	// A new machine gets the shared settings, but no other machine's hostname.
	spare := c.machines[3]
	p.register(t, []string{spare.Address().String()})
	p.want(http.StatusCreated, "POST", tenant+"/patches", `{"metadata":{"name":"swap"},"spec":{"patch":"machine: {sysctls: {vm.swappiness: '1'}}"}}`)
	p.change(t, tenant+"/node-groups/prod-worker", func(spec map[string]any) { spec["count"] = 3 })
	p.change(t, tenant, func(spec map[string]any) { spec["talosVersion"], spec["kubernetesVersion"] = "1.12.7", "1.35.1" })
	p.untilReady(t, "prod")
	for i, m := range c.machines {
		s, text := m.State(), string(m.Config())
		if s.TalosVersion != "v1.12.7" || (s.Hostname == fmt.Sprint("node", i)) == (m == spare) || strings.Contains(text, "hostname: node") == (m == spare) ||
			!strings.Contains(text, "swappiness") || !strings.Contains(text, registryPassword) || !strings.Contains(text, "kubelet:v1.35.1") || strings.Contains(text, "luks2") {
			t.Errorf("machine %d: %+v\n%s", i, s, text)
		}
	}
	p.change(t, tenant+"/node-groups/prod-worker", func(spec map[string]any) { spec["count"] = 1 })
	p.untilReady(t, "prod")
	p.want(http.StatusOK, "GET", own, "")
	p.want(http.StatusNotFound, "GET", tenant+"/patches/imported-worker-1-settings", "")

	p.want(http.StatusOK, "DELETE", tenant, "")
	p.untilGone(t, "prod")
	for _, m := range c.machines {
		if m.Config() != nil {
			t.Errorf("%s was not reset", m.Address())
		}
	}
}
