//go:build integration

package test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/generate"
	"github.com/siderolabs/talos/pkg/machinery/config/generate/secrets"
	"github.com/siderolabs/talos/pkg/machinery/config/machine"

	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

const registryPassword = "hunter2-for-the-registry"

// foreignCluster is a cluster that was set up as with "talosctl gen config" of Talos 1.6.
type foreignCluster struct {
	t *testing.T
	// machines are a control plane, two workers and a spare in maintenance mode.
	machines    []*talosim.Machine
	talosconfig string // lists only the control plane
}

func newForeignCluster(t *testing.T, lastWorkerPatch string) *foreignCluster {
	t.Helper()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	sim, err := talosim.New(talosim.Options{Timing: talosim.Fast})
	check(err)
	t.Cleanup(func() { sim.Close() })
	var addresses []netip.Addr
	addresses, err = talosim.FreeAddresses(4)
	check(err)
	bundle, err := secrets.NewBundle(secrets.NewClock(), config.TalosVersion1_6)
	check(err)
	first := addresses[0].String()
	in, err := generate.NewInput("home", "https://"+first+":6443", "1.35.0", generate.WithVersionContract(config.TalosVersion1_6), generate.WithSecretsBundle(bundle),
		generate.WithEndpointList([]string{first}), generate.WithInstallDisk("/dev/sda"), generate.WithInstallImage("ghcr.io/siderolabs/installer:v1.12.6"))
	check(err)
	c := &foreignCluster{t: t}
	for _, a := range addresses {
		m, err := sim.Add(talosim.MachineSpec{Address: a})
		check(err)
		c.machines = append(c.machines, m)
	}
	for i, kind := range []machine.Type{machine.TypeControlPlane, machine.TypeWorker, machine.TypeWorker} {
		cfg, err := in.Config(kind)
		check(err)
		text, err := cfg.Bytes()
		check(err)
		patches := []string{fmt.Sprintf(`machine: {network: {hostname: node%d}, env: {A: b}, registries: {config: {r.lan: {auth: {username: u, password: %s}}}}}`, i, registryPassword)}
		if i == 2 && lastWorkerPatch != "" {
			patches = append(patches, lastWorkerPatch)
		}
		text, err = talos.Patch(text, patches)
		check(err)
		wait.NoError(t, "the machine accepts its configuration", func() error { return c.machines[i].Configure(text) })
	}
	keys, err := talos.FromBundle(bundle)
	check(err)
	var creds machineapi.Credentials
	creds.CA, creds.Certificate, creds.Key, err = keys.ClientCredentials(wait.Timeout)
	check(err)
	wait.NoError(t, "etcd is bootstrapped", func() error {
		client, err := machineapi.TCP().DialSecured(first, creds)
		check(err)
		defer client.Close()
		_, err = client.Bootstrap(t.Context())
		return err
	})
	c.untilReady()
	talosconfig, err := in.Talosconfig()
	check(err)
	text, err := talosconfig.Bytes()
	check(err)
	c.talosconfig = string(text)
	return c
}

func (c *foreignCluster) untilReady() {
	c.t.Helper()
	for _, m := range c.machines[:3] {
		wait.Until(c.t, "the machine is ready", func() (talosim.State, bool) { return m.State(), m.State().Ready })
	}
}

// untouched returns a check that no machine has been rebooted, configured or reset since this call.
func (c *foreignCluster) untouched() func(when string) {
	states := func() (out []string) {
		for _, m := range c.machines {
			s := m.State()
			out = append(out, fmt.Sprint(s.BootID, " ", s.Applies, " ", s.Resets))
		}
		return out
	}
	before := states()
	return func(when string) {
		c.t.Helper()
		if after := states(); !slices.Equal(before, after) {
			c.t.Fatalf("%s, boot IDs, applies and resets changed from %q to %q", when, before, after)
		}
	}
}

func importRequest(talosconfig string) string {
	body, _ := json.Marshal(map[string]string{"talosconfig": talosconfig})
	return string(body)
}

func (p *server) untilReady(t *testing.T, tenant string) {
	t.Helper()
	wait.Until(t, "tenant "+tenant+" is ready", func() (string, bool) {
		o := p.want(http.StatusOK, "GET", "/api/v1/tenants/"+tenant, "")
		conditions, _ := o.at("status.conditions").([]any)
		return o.json(), slices.ContainsFunc(conditions, func(c any) bool {
			return object(c.(map[string]any)).str("type") == "Ready" && object(c.(map[string]any)).str("status") == "True"
		})
	})
}

func (p *server) wantRefusal(t *testing.T, status int, method, path, body, message string) {
	t.Helper()
	if got := p.want(status, method, path, body).str("message"); !strings.Contains(got, message) {
		t.Errorf("%s %s: %q does not contain %q", method, path, got, message)
	}
}

func TestImportPausesAndKeepsCluster(t *testing.T) {
	t.Parallel()
	const tenant = "/api/v1/tenants/prod"
	c, p := newForeignCluster(t, `machine: {kubelet: {image: "ghcr.io/siderolabs/kubelet:v1.34.2"}}`), startServer(t, t.TempDir())
	request := importRequest(c.talosconfig)

	c.machines[1].PowerOff()
	p.wantRefusal(t, http.StatusConflict, "POST", tenant+"/import", request, "cannot read cluster member node1")
	c.machines[1].PowerOn()
	c.untilReady()

	untouched := c.untouched()
	if result := p.want(http.StatusOK, "POST", tenant+"/import", request); !result.bool("tenant.spec.paused") || !strings.Contains(result.json(), "runs Kubernetes 1.34.2") {
		t.Fatalf("import: %s", result.json())
	}
	p.want(http.StatusCreated, "POST", "/api/v1/users", `{"metadata":{"name":"ada"},"spec":{"role":"edit","password":"`+proctest.AdminPassword+`"}}`)
	editor := *p
	editor.token = p.want(http.StatusOK, "POST", "/api/v1/auth/login", `{"username":"ada","password":"`+proctest.AdminPassword+`"}`).str("token")
	editor.wantRefusal(t, http.StatusForbidden, "DELETE", tenant+"?keepCluster=true", "", "keepCluster requires the admin role")

	// Deleting a tenant normally ends its pause, which would let this restart begin.
	id := p.want(http.StatusOK, "GET", tenant+"/machines", "").items()[0].str("metadata.name")
	p.call("POST", tenant+"/machines/"+id+"/restart", "")
	p.want(http.StatusOK, "DELETE", tenant+"?keepCluster=true", "")
	p.crash(t)
	p.untilGone(t, "prod")
	untouched("after the deletion")
	if machines := p.want(http.StatusOK, "GET", "/api/v1/machines", "").items(); len(machines) > 0 {
		t.Errorf("machines remain: %v", machines)
	}

	p.want(http.StatusOK, "POST", tenant+"/import", request)
	p.change(t, tenant, func(spec map[string]any) { spec["paused"] = false })
	p.untilReady(t, "prod")
	if !strings.Contains(string(c.machines[2].Config()), "kubelet:v1.35.0") {
		t.Error("resuming did not update the kubelet")
	}
	c.machines[2].PowerOff()
	wait.Until(t, "the machine is off", func() (talosim.State, bool) { return c.machines[2].State(), c.machines[2].State().BootID == "" })
	untouched = c.untouched()
	p.want(http.StatusOK, "DELETE", tenant+"?keepCluster=true", "")
	p.untilGone(t, "prod")
	untouched("after the deletion with an unreachable machine")
}
