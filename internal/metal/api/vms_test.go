package api_test

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/apitest"
)

func TestCreateIsIdempotent(t *testing.T) {
	r := newFixture(t)
	a := r.put("/v1/vms/web-1", fullSpec()).Want(202)
	if a.Text("id") != "web-1" || a.Number("desired.generation") != 1 || a.Number("observed.generation") != 0 || a.Text("observed.state") != "created" {
		t.Errorf("%s", a.Body)
	}
	if a.Text("image.ref") != "debian-13@1" || a.Text("image.digests.kernel") != strings.Repeat("b", 64) || !strings.HasPrefix(a.Text("network.mac"), "52:54:00:") {
		t.Errorf("%s", a.Body)
	}
	if !slices.Contains(r.woken, "web-1") {
		t.Error("the reconciler was not woken")
	}
	// A request with renewed signatures counts as a repeat.
	renewed := with(fullSpec(), "image.rootfs.url", "https://images.example/rootfs?signature=2")
	if again := r.put("/v1/vms/web-1", renewed).Want(202); again.Number("desired.generation") != 1 {
		t.Errorf("%s", again.Body)
	}
	rec, err := r.vms.Manager.Get(t.Context(), "web-1")
	if err != nil || rec.Spec.Image.RootFS.URL != "https://images.example/rootfs?signature=2" {
		t.Errorf("the renewed URL is not stored: %v", err)
	}
	for path, v := range map[string]any{
		"image.rootfs.url": "https://images.example/other?signature=1", "memory_mib": 2048, "user_data": "", "power": "stopped", "network.egress": "none",
	} {
		r.put("/v1/vms/web-1", with(fullSpec(), path, v)).WantMetalError(409, "conflict", false)
	}
	// The original request still matches after the VM is updated.
	r.put("/v1/vms/web-1/compute", object{"cpu_millicores": 1000, "memory_mib": 1024}).Want(202)
	if again := r.put("/v1/vms/web-1", fullSpec()).Want(202); again.Number("desired.cpu_millicores") != 1000 || again.Number("desired.generation") != 2 {
		t.Errorf("%s", again.Body)
	}
}

func TestCreateDefaults(t *testing.T) {
	r := newFixture(t)
	d := fullSpec()
	for _, name := range []string{"hostname", "ssh_keys", "user_data", "metadata", "network", "power", "image.initrd", "image.cmdline", "image.cache_image"} {
		d = with(d, name, omit)
	}
	a := r.put("/v1/vms/small", d).Want(202)
	if a.Text("desired.hostname") != "small" || a.Text("desired.power") != "running" || a.Text("desired.network.egress") != "uplink" {
		t.Errorf("%s", a.Body)
	}
	for _, name := range []string{"cpu_millicores", "memory_mib", "disk_mib", "image", "image.ref", "image.architecture", "image.boot", "image.rootfs", "image.rootfs.sha256"} {
		r.put("/v1/vms/none", with(d, name, omit)).WantMetalError(400, "invalid_request", false, name)
	}
}

func TestListVMs(t *testing.T) {
	r := newFixture(t)
	if a := r.get("/v1/vms").Want(200); string(a.Body) != "{\"vms\":[]}\n" {
		t.Errorf("%s", a.Body)
	}
	plain := with(with(fullSpec(), "network.mesh_ipv4", ""), "network.mesh_ipv6", "")
	for _, id := range []string{"b", "a", "c"} {
		r.put("/v1/vms/"+id, plain).Want(202)
	}
	var ids []string
	for _, v := range r.get("/v1/vms").Want(200).Field("vms").([]any) {
		ids = append(ids, v.(object)["id"].(string))
	}
	if !slices.Equal(ids, []string{"a", "b", "c"}) {
		t.Errorf("%v", ids)
	}
	if one := r.get("/v1/vms/b").Want(200); one.Text("id") != "b" {
		t.Errorf("%s", one.Body)
	}
}

func TestUpdateGenerations(t *testing.T) {
	r := newFixture(t)
	r.put("/v1/vms/web-1", fullSpec()).Want(202)
	generation := 1
	for _, c := range []struct {
		path  string
		body  object
		field string
		want  any
	}{
		{"power", object{"state": "stopped"}, "desired.power", "stopped"},
		{"power", object{"state": "paused"}, "desired.power", "paused"},
		{"power", object{"state": "running"}, "desired.power", "running"},
		{"compute", object{"cpu_millicores": 500, "memory_mib": 2048}, "desired.memory_mib", 2048.0},
		{"disk", object{"disk_mib": 9000}, "desired.disk_mib", 9000.0},
		{"network", with(networkObject(), "firewall.enabled", false), "desired.network.firewall.enabled", false},
		{"ssh-keys", object{"ssh_keys": []any{}}, "desired.ssh_keys", nil},
		{"metadata", object{"metadata": object{"a": "b"}}, "desired.metadata.a", "b"},
	} {
		generation++
		for range 2 { // the second changes nothing
			a := r.put("/v1/vms/web-1/"+c.path, c.body).Want(202)
			if got := a.Field(c.field); c.want != nil && got != c.want {
				t.Errorf("%s: %s is %v", c.path, c.field, got)
			}
			if got := a.Number("desired.generation"); got != generation {
				t.Errorf("%s: generation %d, want %d", c.path, got, generation)
			}
			if a.Number("observed.generation") != 0 {
				t.Errorf("%s: observed before anything happened: %s", c.path, a.Body)
			}
		}
	}
	a := r.post("/v1/vms/web-1/restart", nil).Want(202)
	if again := r.post("/v1/vms/web-1/restart", nil).Want(202); a.Number("desired.restart_generation") != 1 || again.Number("desired.restart_generation") != 2 || again.Number("desired.generation") != generation {
		t.Errorf("%s\n%s", a.Body, again.Body)
	}
}

func TestObservedState(t *testing.T) {
	r := newFixture(t)
	r.put("/v1/vms/web-1", fullSpec()).Want(202)
	started := noon
	r.observe("web-1", func(rec *vm.Record) {
		rec.Status.State, rec.Status.Phase, rec.Status.Generation = metalv1.StateRunning, metalv1.PhaseReady, 1
		rec.Status.StartedAt, rec.Status.Addresses, rec.Status.DiskUsedMiB, rec.Status.RestartRequired = &started, []string{"10.64.0.5"}, 77, true
		rec.Status.Error = &metalv1.Fault{Code: "insufficient_capacity", Message: "insufficient memory"}
	})
	a := r.get("/v1/vms/web-1").Want(200)
	got, err := json.Marshal(a.Field("observed"))
	want := `{"addresses":["10.64.0.5"],"disk_used_mib":77,"error":{"code":"insufficient_capacity","message":"insufficient memory"},"generation":1,"phase":"ready","restart_generation":0,"restart_required":true,"ssh_keys_pending":false,"started_at":"2026-05-01T12:00:00Z","state":"running"}`
	if err != nil || string(got) != want {
		t.Errorf("%s", got)
	}
}

func TestGuestUpdateStatusCode(t *testing.T) {
	r := newFixture(t)
	r.put("/v1/vms/web-1", fullSpec()).Want(202)
	r.observe("web-1", func(rec *vm.Record) {
		rec.Status.State = metalv1.StateRunning
		rec.Status.Checkpoint.Network = &network.GuestConfig{}
	})
	for _, c := range []struct {
		applies bool
		status  int
	}{{true, 200}, {false, 202}} {
		r.guest.applies = c.applies
		a := r.put("/v1/vms/web-1/ssh-keys", object{"ssh_keys": []any{}}).Want(c.status)
		if a.Field("observed.ssh_keys_pending") != !c.applies {
			t.Errorf("status %d: %s", c.status, a.Body)
		}
		r.put("/v1/vms/web-1/metadata", object{"metadata": object{}}).Want(c.status)
	}
}

func TestDeleteVM(t *testing.T) {
	r := newFixture(t)
	r.put("/v1/vms/web-1", fullSpec()).Want(202)
	r.delete("/v1/vms/web-1").Want(202)
	r.delete("/v1/vms/web-1").Want(202)
	r.get("/v1/vms/web-1").Want(200)
	r.put("/v1/vms/web-1", fullSpec()).WantMetalError(409, "conflict", false)
	r.put("/v1/vms/web-1/power", object{"state": "stopped"}).WantMetalError(409, "conflict", false)
	r.finalize("web-1")
	for _, a := range []*apitest.Response{
		r.delete("/v1/vms/web-1"), r.get("/v1/vms/web-1"), r.post("/v1/vms/web-1/restart", nil), r.put("/v1/vms/web-1/power", object{"state": "stopped"}),
		r.put("/v1/vms/web-1/compute", object{"cpu_millicores": 500, "memory_mib": 512}), r.put("/v1/vms/web-1/disk", object{"disk_mib": 9000}),
		r.put("/v1/vms/web-1/network", networkObject()), r.put("/v1/vms/web-1/ssh-keys", object{"ssh_keys": []any{}}),
		r.put("/v1/vms/web-1/metadata", object{"metadata": object{}}), r.post("/v1/vms/web-1/snapshots", nil),
	} {
		a.WantMetalError(404, "not_found", false)
	}
	r.put("/v1/vms/web-1", fullSpec()).Want(202)
}

func TestCapacityChecks(t *testing.T) {
	r := newFixture(t)
	// Create skips the capacity check; the controller reports the shortage later.
	r.put("/v1/vms/huge", with(with(fullSpec(), "memory_mib", 100_000), "network", omit)).Want(202)
	r.put("/v1/vms/web-1", fullSpec()).Want(202)
	admit := func(rec *vm.Record) { rec.Status.Checkpoint.Admitted = true }
	r.observe("web-1", admit)
	compute := func(cpu, memory int) *apitest.Response {
		return r.put("/v1/vms/web-1/compute", object{"cpu_millicores": cpu, "memory_mib": memory})
	}
	compute(1000, 4096).Want(202) // all of the host's memory
	compute(1000, 4097).WantMetalError(409, "insufficient_capacity", false, "memory", "4096")
	compute(32000, 4096).Want(202) // CPU is oversubscribed
	for _, cpu := range []int{99, 32001, 0, -1} {
		compute(cpu, 4096).WantMetalError(400, "invalid_request", false, "cpu_millicores")
	}
	compute(100, 64).Want(202)
	r.put("/v1/vms/web-1/disk", object{"disk_mib": 65537}).WantMetalError(409, "insufficient_capacity", false, "storage")
	r.put("/v1/vms/web-1/disk", object{"disk_mib": 65536}).Want(202)
	r.put("/v1/vms/web-1/disk", object{"disk_mib": 65535}).WantMetalError(400, "invalid_request", false, "disk_mib")
	// Existing reservations are not checked again, even if the host has shrunk.
	r.host.total = metalv1.Capacity{MemoryMiB: 10, StorageMiB: 10, VirtualMachineCount: 1}
	compute(32000, 64).Want(202)
	r.put("/v1/vms/web-1/disk", object{"disk_mib": 65536}).Want(202)
	compute(32000, 65).WantMetalError(409, "insufficient_capacity", false)
	// Other changes use no capacity.
	r.put("/v1/vms/web-1/network", networkObject()).Want(202)
	r.put("/v1/vms/web-1/metadata", object{"metadata": object{"a": "b"}}).Want(202)
}

func TestRestartRequiresRunning(t *testing.T) {
	r := newFixture(t)
	r.put("/v1/vms/web-1", with(fullSpec(), "power", "stopped")).Want(202)
	r.post("/v1/vms/web-1/restart", nil).WantMetalError(409, "conflict", false, "stopped")
}

func TestInvalidBodies(t *testing.T) {
	r := newFixture(t)
	r.put("/v1/vms/web-1", fullSpec()).Want(202)
	rule := func(r object) object {
		return with(networkObject(), "firewall.ingress", []any{object{"protocol": "any", "prefixes": []any{"10.0.0.0/8"}}, r})
	}
	many := func(n int) []any {
		prefixes := make([]any, n)
		for i := range prefixes {
			prefixes[i] = fmt.Sprintf("10.%d.%d.0/24", i/250, i%250)
		}
		return prefixes
	}
	for _, c := range []struct {
		path string
		body any
		name string
	}{
		{"", with(fullSpec(), "cpu", 1), "cpu"},
		{"", with(fullSpec(), "image.size", 1), "image.size"},
		{"", with(fullSpec(), "memory_mib", "1024"), "memory_mib"},
		{"", with(fullSpec(), "memory_mib", 1.5), "memory_mib"},
		{"", with(fullSpec(), "power", "off"), "power"},
		{"", with(fullSpec(), "hostname", "-"), "hostname"},
		{"", with(fullSpec(), "image.boot", "pxe"), "image.boot"},
		{"", with(fullSpec(), "image.rootfs.sha256", "abc"), "image.rootfs.sha256"},
		{"", with(fullSpec(), "image.rootfs.url", "file:///etc/shadow"), "image.rootfs.url"},
		{"", with(fullSpec(), "ssh_keys", []any{"nonsense"}), "ssh_keys[0]"},
		{"", with(fullSpec(), "network.public_ipv4", "1.2.3"), "network.public_ipv4"},
		{"/power", object{"state": "off"}, "state"},
		{"/power", object{}, "state"},
		{"/power", `{"state":"running","state":"stopped"}`, "state"},
		{"/power", `{"state":"running"} {}`, "JSON"},
		{"/power", `{"state":"running"`, "JSON"},
		{"/power", `[]`, "object"},
		{"/power", `null`, "null"},
		{"/power", ``, "empty"},
		{"/compute", object{"cpu_millicores": 500}, "memory_mib"},
		{"/disk", object{"disk_mib": nil}, "disk_mib"},
		{"/disk", object{"disk_mib": 9000, "disk_limits": object{"iops": -1}}, "disk_limits.iops"},
		{"/disk", object{"disk_mib": 9000, "disk_limits": object{"throughput_mibps": 1 << 50}}, "disk_limits.throughput_mibps"},
		{"/ssh-keys", object{"keys": []any{}}, "keys"},
		{"/metadata", object{"metadata": object{"a": 1}}, "metadata"},
		{"/network", with(networkObject(), "firewall", omit), "firewall"},
		{"/network", with(networkObject(), "firewall.egress", omit), "firewall.egress"},
		{"/network", with(networkObject(), "egress", omit), "egress"},
		{"/network", with(networkObject(), "mesh_ipv6", omit), "mesh_ipv6"},
		{"/network", with(networkObject(), "egress", "all"), "egress"},
		{"/network", rule(object{"protocol": "sctp", "prefixes": []any{"10.0.0.0/8"}}), "firewall.ingress[1]"},
		{"/network", rule(object{"protocol": "icmp", "ports": "22", "prefixes": []any{"10.0.0.0/8"}}), "firewall.ingress[1]"},
		{"/network", rule(object{"protocol": "tcp", "ports": "22-21", "prefixes": []any{"10.0.0.0/8"}}), "firewall.ingress[1]"},
		{"/network", rule(object{"protocol": "tcp", "ports": "70000", "prefixes": []any{"10.0.0.0/8"}}), "firewall.ingress[1]"},
		{"/network", rule(object{"protocol": "tcp", "prefixes": []any{"10.0.0.1/8"}}), "firewall.ingress[1]"},
		{"/network", rule(object{"protocol": "tcp", "prefixes": many(50)}), "50"},
	} {
		r.put("/v1/vms/web-1"+c.path, c.body).WantMetalError(400, "invalid_request", false, c.name)
	}
	r.put("/v1/vms/web-1/network", rule(object{"protocol": "tcp", "prefixes": many(48)})).Want(202)
	for _, id := range []string{"Web", "a_b", strings.Repeat("a", 65), "a.b"} {
		r.put("/v1/vms/"+id, fullSpec()).WantMetalError(400, "invalid_request", false, "id")
	}
	r.put("/v1/vms/web-1/power", object{"state": "running"}, "Content-Type", "text/plain").WantMetalError(400, "invalid_request", false)
	if a := r.get("/v1/vms/web-1").Want(200); a.Number("desired.generation") != 2 {
		t.Errorf("rejected requests changed the VM: %s", a.Body)
	}
}

func TestOversizeIs413(t *testing.T) {
	r := newFixture(t)
	r.put("/v1/vms/web-1", fullSpec()).Want(202)
	long := strings.Repeat("x", 64<<10)
	manyKeys := make([]any, 101)
	for i := range manyKeys {
		manyKeys[i] = fullSpec()["ssh_keys"].([]any)[0]
	}
	for path, body := range map[string]any{
		"a":              with(with(fullSpec(), "user_data", long+"x"), "network", omit),
		"b":              with(fullSpec(), "metadata", object{"k": long}),
		"c":              with(fullSpec(), "ssh_keys", manyKeys),
		"d":              with(fullSpec(), "ssh_keys", []any{"ssh-ed25519 " + strings.Repeat("A", 16<<10)}),
		"web-1/metadata": object{"metadata": object{"k": long}},
		"web-1/ssh-keys": object{"ssh_keys": manyKeys},
		"e":              `{"user_data":"` + strings.Repeat("x", 1<<20) + `"}`,
		"web-1/power":    `{"state":"` + strings.Repeat("x", 1<<20) + `"}`,
	} {
		r.put("/v1/vms/"+path, body).WantMetalError(413, "invalid_request", false)
	}
	r.put("/v1/vms/big", with(with(with(fullSpec(), "user_data", long), "metadata", object{"k": long[1:]}), "network", omit)).Want(202)
	r.put("/v1/vms/web-1/ssh-keys", object{"ssh_keys": manyKeys[:100]}).Want(202)
}

// TestResponsesOmitSecrets puts markers in every private field and searches responses and logs for
// them.
func TestResponsesOmitSecrets(t *testing.T) {
	r := newFixture(t)
	d := with(fullSpec(), "user_data", "SECRET-user-data")
	for _, file := range []string{"rootfs", "kernel"} {
		d = with(d, "image."+file+".url", "https://user:SECRET-password@SECRET-host.example/SECRET-path?sig=SECRET-query")
	}
	r.put("/v1/vms/web-1", d).Want(202)
	process := metalv1.Compute{CPUMillicores: 987654, MemoryMiB: 987654}
	stop := time.Date(2099, 8, 7, 6, 5, 4, 0, time.UTC)
	r.observe("web-1", func(rec *vm.Record) {
		rec.Spec.Slot, rec.Spec.Fingerprint = 54321, "SECRET-fingerprint"
		rec.Status.Checkpoint.Process, rec.Status.Checkpoint.StopDeadline = &process, &stop
		rec.Status.Checkpoint.Network, rec.Status.Checkpoint.NetworkDigest, rec.Status.Checkpoint.SeedDigest = &network.GuestConfig{MAC: "SECRET-mac"}, "SECRET-digest", "SECRET-guest"
	})
	responses := map[string]string{}
	keep := func(a *apitest.Response) { responses[a.Request] = string(a.Body) }
	keep(r.put("/v1/vms/web-1/manifest", object{"sequence": 1, "data": "SECRET-manifest"}).Want(200))
	keep(r.get("/v1/vms").Want(200))
	keep(r.get("/v1/vms/web-1").Want(200))
	keep(r.put("/v1/vms/web-1/power", object{"state": "stopped"}).Want(202))
	keep(r.put("/v1/vms/web-1/metadata", object{"metadata": object{}}).Want(202))
	keep(r.put("/v1/vms/web-1", d).WantMetalError(409, "conflict", false))
	keep(r.put("/v1/vms/web-2", with(d, "image.rootfs.sha256", "x")).WantMetalError(400, "invalid_request", false))
	keep(r.post("/v1/sync", object{"wireguard_peers": []any{}, "trusted_keys": []any{}, "images": []any{d["image"]}}).Want(200))
	keep(r.post("/v1/vms/web-1/snapshots", nil).Want(201))
	keep(r.post("/v1/snapshots/snap-1/upload", object{"artifacts": []any{object{
		"name": "rootfs", "upload_id": "SECRET-upload", "part_size_bytes": 5 << 20, "complete_url": "https://SECRET",
		"parts": []any{object{"number": 1, "url": "https://SECRET"}},
	}}}).Want(202))
	r.vms.fail = errSecret
	keep(r.get("/v1/vms/web-1").WantMetalError(500, "internal", true))
	r.vms.fail = fmt.Errorf("reading %w: %w", errSecret, vm.ErrConflict)
	keep(r.put("/v1/vms/web-3", d).WantMetalError(409, "conflict", false))
	// Numbers match only as whole words, because random IDs and timestamps can contain their digits.
	secrets := regexp.MustCompile(`SECRET|://|/var/lib|\b(54321|254321|987654|2099|4711)\b`)
	for what, body := range responses {
		if secret := secrets.FindString(body); secret != "" {
			t.Errorf("%s returned %q: %s", what, secret, body)
		}
	}
	r.logLine(t, "get-vm", `"status":500`)
	if log := r.logs.String(); strings.Contains(log, "SECRET") || strings.Contains(log, "://") {
		t.Errorf("the log has a secret: %s", log)
	}
	// Pin the set of response fields, so that exposing a new one is deliberate.
	var names []string
	r.vms.fail = nil
	walk(r.get("/v1/vms/web-1").Want(200).Object(), "", &names)
	slices.Sort(names)
	if got := strings.Join(slices.Compact(names), " "); got != shape {
		t.Errorf("fields %s", got)
	}
}

func TestManifest(t *testing.T) {
	r := newFixture(t)
	const path = "/v1/vms/web-1/manifest"
	r.put(path, object{"sequence": 1, "data": ""}).WantMetalError(404, "not_found", false)
	r.put("/v1/vms/web-1", fullSpec()).Want(202)
	r.put(path, object{"sequence": 5, "data": "new"}).Want(200)
	r.put(path, object{"sequence": 5, "data": "new"}).Want(200)
	r.put(path, object{"sequence": 4, "data": "old"}).WantMetalError(409, "conflict", false)
	r.put(path, object{"sequence": 0, "data": ""}).WantMetalError(400, "invalid_request", false)
	r.put(path, object{"sequence": 6, "data": strings.Repeat("x", metalv1.MaxManifest+1)}).WantMetalError(400, "invalid_request", false)
	r.put("/v1/vms/web-1", fullSpec()).Want(202)
	if got := r.get(path).Want(200).Object()["data"]; got != "new" {
		t.Errorf("data = %v, want new", got)
	}
	if report := string(r.get("/v1/host").Want(200).Body); !strings.Contains(report, `"manifest_sequence":5`) {
		t.Errorf("the report lacks the sequence number: %s", report)
	}
}

const shape = "desired desired.cpu_millicores desired.disk_limits desired.disk_limits.iops desired.disk_limits.throughput_mibps desired.disk_mib desired.generation desired.hostname desired.image desired.image.architecture desired.image.boot desired.image.cache_image desired.image.cmdline desired.image.ref desired.memory_mib desired.metadata desired.network desired.network.egress desired.network.firewall desired.network.firewall.egress desired.network.firewall.egress.ports desired.network.firewall.egress.prefixes desired.network.firewall.egress.protocol desired.network.firewall.enabled desired.network.firewall.ingress desired.network.firewall.ingress.ports desired.network.firewall.ingress.prefixes desired.network.firewall.ingress.protocol desired.network.mesh_ipv4 desired.network.mesh_ipv6 desired.network.private_mbps desired.network.public_ipv4 desired.network.public_mbps desired.power desired.restart_generation desired.ssh_keys id image image.digests image.digests.kernel image.digests.rootfs image.ref manifest_sequence network network.mac observed observed.addresses observed.disk_used_mib observed.error observed.generation observed.phase observed.restart_generation observed.restart_required observed.ssh_keys_pending observed.started_at observed.state"

func walk(v any, at string, names *[]string) {
	switch v := v.(type) {
	case object:
		for name, inner := range v {
			path := strings.TrimPrefix(at+"."+name, ".")
			*names = append(*names, path)
			walk(inner, path, names)
		}
	case []any:
		for _, inner := range v {
			walk(inner, at, names)
		}
	}
}

func TestFences(t *testing.T) {
	r := newFixture(t)
	const fence, web = metalv1.FenceHeader, "/v1/vms/web-1"
	r.put(web, fullSpec(), fence, "a").Want(409) // as after a restart of metald
	r.get(web, fence, "a").Want(404)
	r.get(web, fence, "b").Want(404)
	r.put(web, fullSpec(), fence, "a").Want(409)
	r.get(web).Want(404)
	r.get("/v1/vms/other", fence, "c").Want(404)
	r.get("/v1/host", fence, "d").Want(200)
	r.put(web, fullSpec(), fence, "b").Want(202)

	for _, c := range []struct {
		method, path string
		body         any
	}{
		{"POST", "/v1/sync", object{"wireguard_peers": []any{}, "images": []any{}, "trusted_keys": []any{}}},
		{"POST", web + "/restart", nil},
		{"PUT", web + "/power", object{"state": "stopped"}},
		{"PUT", web + "/compute", object{"cpu_millicores": 1000, "memory_mib": 512}},
		{"PUT", web + "/disk", object{"disk_mib": 8192}},
		{"PUT", web + "/network", networkObject()},
		{"PUT", web + "/ssh-keys", object{"ssh_keys": []any{}}},
		{"PUT", web + "/metadata", object{"metadata": object{}}},
		{"PUT", web + "/manifest", object{"sequence": 1, "data": "x"}},
		{"DELETE", web, nil},
	} {
		current, other := "b", "d"
		if c.path == "/v1/sync" {
			current, other = other, current
		}
		client := r.as("atlas", r.atlas)
		if code := client.Do(c.method, c.path, c.body, fence, other).Want(409).Text("error.code"); code != metalv1.CodeStaleFence {
			t.Errorf("%s %s has the code %q", c.method, c.path, code)
		}
		if a := client.Do(c.method, c.path, c.body, fence, current); a.Status >= 300 {
			t.Errorf("%s %s with the current fence: %s", c.method, c.path, a.Body)
		}
	}
}
