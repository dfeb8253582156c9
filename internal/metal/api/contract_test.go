package api_test

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/coder/websocket"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/api"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/snapshot"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestErrorMapping(t *testing.T) {
	r := newFixture(t)
	r.put("/v1/vms/web-1", fullSpec()).Want(202)
	vmFails := func(err error) *apitest.Response {
		r.vms.fail = err
		defer func() { r.vms.fail = nil }()
		return r.get("/v1/vms/web-1")
	}
	snapshotFails := func(err error) *apitest.Response {
		r.snapshots.fail = err
		defer func() { r.snapshots.fail = nil }()
		return r.get("/v1/snapshots/snap-1")
	}
	syncFails := func(err error) *apitest.Response {
		r.host.fail = err
		defer func() { r.host.fail = nil }()
		return r.post("/v1/sync", object{"wireguard_peers": []any{}, "images": []any{}, "trusted_keys": []any{}})
	}
	for _, c := range []struct {
		fails     func(error) *apitest.Response
		err       error
		status    int
		code      string
		retryable bool
	}{
		{vmFails, vm.ErrNotFound, 404, "not_found", false},
		{vmFails, vm.ErrConflict, 409, "conflict", false},
		{vmFails, vm.ErrInsufficientCapacity, 409, "insufficient_capacity", false},
		{vmFails, image.ErrConflict, 409, "image_content_conflict", false},
		{vmFails, image.ErrIntegrity, 422, "image_integrity_failed", false},
		{vmFails, image.ErrShuttingDown, 503, "unavailable", true},
		{vmFails, store.ErrFull, 503, "unavailable", true},
		{vmFails, store.ErrClosed, 503, "unavailable", true},
		{vmFails, context.DeadlineExceeded, 503, "unavailable", true},
		{vmFails, errSecret, 500, "internal", true},
		{snapshotFails, snapshot.ErrNotFound, 404, "not_found", false},
		{snapshotFails, snapshot.ErrInUse, 409, "conflict", false},
		{snapshotFails, snapshot.ErrInvalidUpload, 400, "invalid_request", false},
		{syncFails, network.ErrInvalidPeers, 400, "invalid_request", false},
		{syncFails, token.ErrUnauthorized, 401, "unauthorized", false},
		{syncFails, token.ErrForbidden, 403, "forbidden", false},
		{syncFails, token.ErrInvalidKeys, 400, "invalid_request", false},
		{syncFails, token.ErrKeyConflict, 409, "conflict", false},
		{syncFails, image.ErrConflict, 409, "image_content_conflict", false},
		// Sync addresses no resource.
		{syncFails, vm.ErrNotFound, 503, "unavailable", true},
		{syncFails, snapshot.ErrNotFound, 503, "unavailable", true},
		{syncFails, store.ErrNotFound, 503, "unavailable", true},
	} {
		for _, err := range []error{c.err, fmt.Errorf("wrapped: %w", c.err)} {
			a := c.fails(err)
			a.WantMetalError(c.status, c.code, c.retryable)
			if c.status == 500 {
				if strings.Contains(string(a.Body), "pid 4711") {
					t.Errorf("%s", a.Body)
				}
				if line := r.logLine(t, a.Header.Get("X-Request-ID"), `"status":500`); !strings.Contains(line, "pid 4711") {
					t.Errorf("the cause is not in the log: %s", line)
				}
			}
		}
	}
}

func TestUnknownRoutes(t *testing.T) {
	r := newFixture(t)
	for _, path := range []string{
		"POST /v1/vms", "DELETE /v1/vms", "PATCH /v1/vms/web-1", "POST /v1/vms/web-1", "GET /v1/vms/web-1/power", "POST /v1/vms/web-1/power",
		"PUT /v1/vms/web-1/restart", "POST /v1/vms/web-1/console", "GET /v1/sync", "PUT /v1/sync", "GET /v1/vms/web-1/snapshots",
		"GET /v1/snapshots", "PUT /v1/snapshots/a", "GET /v1/snapshots/a/upload", "GET /v1", "GET /v1/", "GET /v1/nothing", "GET /v1/vms/", "GET /v1/vms/a/b/c",
		"GET /v1//vms", "GET /v1/vms/..", "GET /v1/vms/a%2Fb", "OPTIONS /v1/vms", "DELETE /v1/migrations/m", "GET /", "POST /health", "GET /nothing",
		// Routes of the coordination listener.
		"PUT /v1/migrations/m/source?virtual_machine_id=a", "POST /v1/migrations/m/stop?virtual_machine_id=a",
	} {
		method, p, _ := strings.Cut(path, " ")
		r.as("atlas", r.atlas).Do(method, p, nil).WantMetalError(404, "not_found", false)
	}
	for _, path := range []string{"GET /v1/vms", "GET /v1/migrations/m", "PUT /v1/migrations/m", "POST /v1/migrations/m/abort", "GET /health", "GET /docs"} {
		method, p, _ := strings.Cut(path, " ")
		r.as("node", r.coord).Do(method, p, nil).WantMetalError(404, "not_found", false)
	}
}

func TestCorrelationIDs(t *testing.T) {
	r := newFixture(t)
	safe := regexp.MustCompile(`^[A-Za-z0-9._-]{1,128}$`)
	for _, header := range []string{"X-Request-ID", "X-Operation-ID"} {
		for given, keep := range map[string]bool{
			"a": true, "Az09._-": true, strings.Repeat("x", 128): true,
			"": false, strings.Repeat("x", 129): false, "a b": false, "ä": false, "a,b": false, "<script>": false,
		} {
			for _, a := range []*apitest.Response{
				r.get("/v1/vms", header, given), r.get("/v1/vms/none", header, given), r.get("/health", header, given),
				r.get("/nothing", header, given), r.put("/v1/vms/none", "{", header, given), r.as("node", r.coord).Do("GET", "/v1/none", nil, header, given),
			} {
				got := a.Header.Get(header)
				if !safe.MatchString(got) || (got == given) != keep {
					t.Errorf("%s %s: sent %q, got %q", a.Request, header, given, got)
				}
			}
		}
	}
	a := r.put("/v1/vms/none", "{", "X-Request-ID", "request-7", "X-Operation-ID", "operation-8")
	a.WantMetalError(400, "invalid_request", false)
	if a.Text("error.request_id") != "request-7" || a.Text("error.operation_id") != "operation-8" {
		t.Errorf("%s", a.Body)
	}
	r.logLine(t, `"request_id":"request-7"`, `"operation_id":"operation-8"`, `"user":"atlas"`)
}

func TestClientCertificates(t *testing.T) {
	r := newFixture(t)
	for _, c := range []struct {
		client string
		base   string
		ok     bool
	}{
		{"atlas", r.atlas, true}, {"node", r.coord, true},
		{"", r.atlas, false}, {"node", r.atlas, false}, {"atlas2", r.atlas, false}, {"posing", r.atlas, false}, {"other/atlas", r.atlas, false},
		{"", r.coord, false}, {"atlas", r.coord, false}, {"other/node", r.coord, false},
	} {
		for _, path := range []string{"/v1/none", "/health", "/docs", "/docs/swagger.json"} {
			if c.base == r.coord && path != "/v1/none" {
				continue
			}
			a, err := r.as(c.client, c.base).Try("GET", path, nil)
			if (err == nil) != c.ok {
				t.Errorf("%q to %s%s: %v %v", c.client, c.base, path, a, err)
			}
		}
	}
	// Only TLS 1.3 is accepted.
	old := r.credentials(r.pki, "atlas", r.pki).Client("127.0.0.1")
	old.MinVersion, old.MaxVersion = tls.VersionTLS12, tls.VersionTLS12
	transport := &http.Transport{TLSClientConfig: old}
	defer transport.CloseIdleConnections()
	if resp, err := (&http.Client{Transport: transport}).Get(r.atlas + "/health"); err == nil {
		resp.Body.Close()
		t.Error("TLS 1.2 was served")
	}
}

// Behind a listener that does not verify certificates, the router serves only public routes.
func TestRouterVerifiesCertificate(t *testing.T) {
	r := newFixture(t)
	router := api.New(api.Config{AtlasName: "atlas", Logger: discard()}, api.Dependencies{VMs: r.vms}).Handler()
	coordination := api.NewCoordination(api.Config{Logger: discard()}, api.Dependencies{}).Handler()
	request := func(h http.Handler, method, path string, state *tls.ConnectionState) *apitest.Response {
		withTLS := http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
			req.TLS = state
			h.ServeHTTP(w, req)
		})
		return apitest.Client{T: t, Handler: withTLS}.Do(method, path, "{")
	}
	chain := func(name string) *tls.ConnectionState {
		return &tls.ConnectionState{VerifiedChains: [][]*certificate{{r.certificate(name)}}}
	}
	unverified := &tls.ConnectionState{PeerCertificates: []*certificate{r.certificate("atlas")}}
	for _, path := range []string{"GET /v1/vms", "PUT /v1/vms/web-1", "POST /v1/sync", "GET /v1/vms/web-1/console", "GET /v1/nothing", "GET /nothing", "PUT /v1/migrations/a", "GET /v1//x"} {
		method, p, _ := strings.Cut(path, " ")
		request(router, method, p, nil).WantMetalError(401, "unauthorized", false)
		request(router, method, p, unverified).WantMetalError(401, "unauthorized", false)
		request(router, method, p, chain("node")).WantMetalError(403, "forbidden", false)
		request(router, method, p, chain("posing")).WantMetalError(403, "forbidden", false)
	}
	request(router, "GET", "/v1/nothing", chain("atlas")).WantMetalError(404, "not_found", false)
	request(router, "GET", "/health", nil).Want(200)
	for _, path := range []string{"PUT /v1/migrations/a/source", "GET /v1/nothing"} {
		method, p, _ := strings.Cut(path, " ")
		request(coordination, method, p, nil).WantMetalError(401, "unauthorized", false)
		request(coordination, method, p, chain("atlas")).WantMetalError(403, "forbidden", false)
	}
}

func TestSync(t *testing.T) {
	r := newFixture(t)
	r.put("/v1/vms/web-1", fullSpec()).Want(202)
	r.observe("web-1", func(rec *vm.Record) { rec.Status.State = metalv1.StateRunning })
	peer := object{"node": "host-2", "public_key": "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAE=", "endpoint": "192.0.2.2:51820", "allowed_prefixes": []any{"10.64.1.0/24"}}
	full := object{"wireguard_peers": []any{peer}, "images": []any{fullSpec()["image"]}, "trusted_keys": []any{}}
	a := r.post("/v1/sync", full).Want(200)
	if a.Number("capacity.total.memory_mib") != 4096 || a.Number("capacity.available.virtual_machine_count") != 100 || a.Number("capacity.total.cpu_millicores") != 4000 || a.Number("capacity.total.storage_mib") != 65536 {
		t.Errorf("%s", a.Body)
	}
	if a.Text("host.versions.qemu") != "7.2.0" || a.Text("host.uptime") != "1m30s" {
		t.Errorf("%s", a.Body)
	}
	first, err := json.Marshal(a.Field("virtual_machines").([]any)[0])
	if err != nil || !strings.Contains(string(first), `"generation":1,"id":"web-1","observed":{`) || !strings.Contains(string(first), `"state":"running"`) {
		t.Errorf("%s", first)
	}
	last := r.host.last
	if len(last.WireGuardPeers) != 1 || last.WireGuardPeers[0].AllowedPrefixes[0].String() != "10.64.1.0/24" || len(last.Images) != 1 || last.Images[0].RootFS == nil || len(last.TrustedKeys) != 0 {
		t.Errorf("%+v", last)
	}
	for _, name := range []string{"wireguard_peers", "images", "trusted_keys"} {
		r.post("/v1/sync", with(full, name, omit)).WantMetalError(400, "invalid_request", false, name)
		r.post("/v1/sync", with(full, name, nil)).WantMetalError(400, "invalid_request", false, name)
	}
	r.post("/v1/sync", with(full, "wireguard_peers", []any{peer, peer})).WantMetalError(400, "invalid_request", false)
	key := object{"kid": "k9", "kty": "OKP", "crv": "Ed25519", "x": strings.Repeat("A", 43)}
	r.post("/v1/sync", with(full, "trusted_keys", []any{key})).Want(200)
	r.post("/v1/sync", with(full, "trusted_keys", []any{with(key, "x", "B"+strings.Repeat("A", 42))})).WantMetalError(409, "conflict", false)
	r.post("/v1/sync", with(full, "trusted_keys", []any{key, key})).WantMetalError(400, "invalid_request", false)
	r.post("/v1/sync", with(full, "trusted_keys", []any{with(key, "kty", "RSA")})).WantMetalError(400, "invalid_request", false)
	r.post("/v1/sync", with(full, "trusted_keys", []any{with(key, "d", "private")})).WantMetalError(400, "invalid_request", false, "d")
}

func TestSnapshots(t *testing.T) {
	r := newFixture(t)
	r.put("/v1/vms/web-1", fullSpec()).Want(202)
	a := r.post("/v1/vms/web-1/snapshots", nil).Want(201)
	if a.Header.Get("Location") != "/v1/snapshots/snap-1" || a.Text("virtual_machine_id") != "web-1" || a.Text("status") != "staged" || a.Text("expires_at") != "2026-05-03T12:00:00Z" {
		t.Errorf("%s %v", a.Body, a.Header)
	}
	if a := r.post("/v1/vms/web-1/snapshots", object{"memory": true}).Want(201); len(a.Field("artifacts").([]any)) != 2 {
		t.Errorf("%s", a.Body)
	}
	r.post("/v1/vms/web-1/snapshots", object{"disk": true}).WantMetalError(400, "invalid_request", false, "disk")
	r.post("/v1/vms/none/snapshots", nil).WantMetalError(404, "not_found", false)
	upload := object{"artifacts": []any{object{
		"name": "rootfs", "upload_id": "u1", "part_size_bytes": 5 << 20, "complete_url": "https://s3.example/complete?sig=1",
		"parts": []any{object{"number": 1, "url": "https://s3.example/1?sig=1"}},
	}}}
	up := r.post("/v1/snapshots/snap-1/upload", upload).Want(202)
	if up.Text("status") != "uploading" || strings.Contains(string(up.Body), "s3.example") {
		t.Errorf("%s", up.Body)
	}
	if got := r.snapshots.last.Artifacts[0]; got.UploadID != "u1" || got.PartSizeBytes != 5<<20 || got.Parts[0].URL == "" || got.CompleteURL == "" {
		t.Errorf("%+v", got)
	}
	got := r.get("/v1/snapshots/snap-1").Want(200).Field("artifacts").([]any)[0].(object)
	if got["progress"] != 0.5 || got["stored_size_bytes"] != 4096.0 || got["parts"].([]any)[0].(object)["etag"] != `"e1"` {
		t.Errorf("%v", got)
	}
	r.post("/v1/snapshots/snap-1/upload", object{}).WantMetalError(400, "invalid_request", false, "artifacts")
	r.post("/v1/snapshots/none/upload", upload).WantMetalError(404, "not_found", false)
	r.delete("/v1/snapshots/none").WantMetalError(404, "not_found", false)
	if a := r.delete("/v1/snapshots/snap-1").Want(204); len(a.Body) != 0 {
		t.Errorf("%s", a.Body)
	}
	r.get("/v1/snapshots/snap-1").WantMetalError(404, "not_found", false)
}

func TestConsoleRequiresToken(t *testing.T) {
	r := newFixture(t)
	r.put("/v1/vms/web-1", fullSpec()).Want(202)
	path := "/v1/vms/web-1/console"
	for _, bad := range []string{"", "x.y.z", r.consoleToken("web-1", metalv1.ConsoleTTY) + "x"} {
		r.get(path, metalv1.ConsoleTokenHeader, bad).WantMetalError(401, "unauthorized", false)
	}
	r.get(path, metalv1.ConsoleTokenHeader, r.consoleToken("web-2", metalv1.ConsoleTTY)).WantMetalError(403, "forbidden", false)
	r.get(path, metalv1.ConsoleTokenHeader, r.consoleToken("web-1", metalv1.ConsoleSSH)).WantMetalError(403, "forbidden", false)
	r.get(path+"?mode=rdp", metalv1.ConsoleTokenHeader, r.consoleToken("web-1", metalv1.ConsoleTTY)).WantMetalError(400, "invalid_request", false, "mode")
	r.get(path, metalv1.ConsoleTokenHeader, r.consoleToken("web-1", metalv1.ConsoleTTY)).WantMetalError(400, "invalid_request", false, "WebSocket")
	if _, a := r.dial("/v1/vms/none/console", r.consoleToken("none", metalv1.ConsoleTTY)); a != nil {
		a.WantMetalError(404, "not_found", false)
	} else {
		t.Error("opened a console for a missing VM")
	}
	r.consoles.fail = vm.ErrConflict
	if _, a := r.dial(path, r.consoleToken("web-1", metalv1.ConsoleTTY)); a != nil {
		a.WantMetalError(409, "conflict", false)
	} else {
		t.Error("opened a console despite a broker error")
	}
	r.consoles.fail = nil
	for query, mode := range map[string]metalv1.ConsoleMode{"": metalv1.ConsoleTTY, "?mode=tty": metalv1.ConsoleTTY, "?mode=ssh": metalv1.ConsoleSSH} {
		text := r.consoleToken("web-1", mode)
		conn, a := r.dial(path+query, text)
		if a != nil {
			t.Fatalf("%d %s", a.Status, a.Body)
		}
		ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
		defer cancel()
		if err := conn.Write(ctx, websocket.MessageBinary, []byte("hello")); err != nil {
			t.Fatal(err)
		}
		if _, data, err := conn.Read(ctx); err != nil || string(data) != "ada@web-1:hello" {
			t.Errorf("%q %v", data, err)
		}
		if got := r.consoles.grants[len(r.consoles.grants)-1]; got.Mode != mode || got.User != "ada" || got.VM != "web-1" {
			t.Errorf("%+v", got)
		}
		conn.CloseNow()
		if _, a := r.dial(path+query, text); a == nil {
			t.Error("token was accepted twice")
		} else {
			a.WantMetalError(401, "unauthorized", false)
		}
	}
}

// dial opens a console. It returns a response only if the request is rejected.
func (r *fixture) dial(path, text string) (*websocket.Conn, *apitest.Response) {
	r.t.Helper()
	ctx, cancel := context.WithTimeout(r.t.Context(), wait.Timeout)
	defer cancel()
	conn, resp, err := websocket.Dial(ctx, r.atlas+path, &websocket.DialOptions{HTTPClient: r.client("atlas"), HTTPHeader: http.Header{metalv1.ConsoleTokenHeader: {text}}})
	if err == nil {
		return conn, nil
	}
	if resp == nil {
		r.t.Fatal(err)
	}
	var body []byte
	if resp.Body != nil {
		buf := make([]byte, 4096)
		n, _ := resp.Body.Read(buf)
		body = buf[:n]
	}
	return nil, &apitest.Response{T: r.t, Request: "console " + path, Status: resp.StatusCode, Header: resp.Header, Body: body}
}

func TestHealthAndDocumentation(t *testing.T) {
	r := newFixture(t)
	if a := r.get("/health").Want(200); a.Text("status") != "ok" {
		t.Errorf("%s", a.Body)
	}
	doc := r.get("/docs/swagger.json").Want(200)
	if doc.Header.Get("Content-Type") != "application/json" || doc.Text("openapi") == "" {
		t.Errorf("%v %.100s", doc.Header, doc.Body)
	}
	page := r.get("/docs").Want(200)
	if !strings.HasPrefix(page.Header.Get("Content-Type"), "text/html") {
		t.Errorf("%v", page.Header)
	}
	html := string(page.Body)
	for path, methods := range doc.Field("paths").(object) {
		for method, op := range methods.(object) {
			id := op.(object)["operationId"].(string)
			if !strings.Contains(html, `id="`+id+`"`) || !strings.Contains(html, path) {
				t.Errorf("the page does not have %s %s", method, path)
			}
		}
	}
	for _, field := range []string{"cpu_millicores", "wireguard_peers", "complete_url", "retryable", "restart_required"} {
		if !strings.Contains(html, field) {
			t.Errorf("the page does not describe %s", field)
		}
	}
	// The page must work offline.
	if found := regexp.MustCompile(`(?i)<script|<link|<img|<iframe|@import|url\(|(src|href)="[^#/]`).FindString(html); found != "" {
		t.Errorf("the page refers to %q", found)
	}
}

func TestDocumentHasEveryRoute(t *testing.T) {
	data, err := api.New(api.Config{AtlasName: "atlas", Logger: discard()}, api.Dependencies{}).Document()
	if err != nil {
		t.Fatal(err)
	}
	var doc struct{ Paths map[string]map[string]any }
	if err := json.Unmarshal(data, &doc); err != nil {
		t.Fatal(err)
	}
	specified := strings.Fields(`GET/health GET/docs GET/docs/swagger.json POST/v1/sync PUT/v1/vms/{id} GET/v1/vms GET/v1/vms/{id} PUT/v1/vms/{id}/power
		POST/v1/vms/{id}/restart PUT/v1/vms/{id}/compute PUT/v1/vms/{id}/disk PUT/v1/vms/{id}/network PUT/v1/vms/{id}/ssh-keys PUT/v1/vms/{id}/metadata
		DELETE/v1/vms/{id} GET/v1/vms/{id}/console POST/v1/vms/{id}/snapshots POST/v1/snapshots/{id}/upload GET/v1/snapshots/{id} DELETE/v1/snapshots/{id}
		PUT/v1/migrations/{id} GET/v1/migrations/{id} POST/v1/migrations/{id}/abort POST/v1/migrations/{id}/finish GET/v1/host GET/v1/region
		GET/v1/vms/{id}/manifest PUT/v1/vms/{id}/manifest GET/v1/vms/{id}/log GET/v1/address-probe PUT/v1/vms/{id}/volumes PUT/v1/vms/{id}/devices GET/v1/volumes
		GET/v1/volumes/{id} PUT/v1/volumes/{id} PATCH/v1/volumes/{id} DELETE/v1/volumes/{id} POST/v1/volumes/{id}/export POST/v1/volumes/{id}/activate
		PUT/v1/vms/{id}/storage-pool POST/v1/vms/{id}/recover POST/v1/vms/{id}/discard POST/v1/vms/{id}/release
		GET/v1/storage-pools/{pool}/keys PUT/v1/storage-pools/{pool}/keys/{namespace} DELETE/v1/storage-pools/{pool}/keys/{namespace}
		PUT/v1/vms/{id}/restore-points/{restore_point} DELETE/v1/vms/{id}/restore-points/{restore_point} PUT/v1/vms/{id}/restores/{restore}
		PUT/v1/vms/{id}/restores/{restore}/disks/{disk} POST/v1/vms/{id}/restores/{restore}/commit DELETE/v1/vms/{id}/restores/{restore}
		PUT/v1/vms/{id}/exports/{export} DELETE/v1/vms/{id}/exports/{export} GET/v1/vms/{id}/exports/{export}/disks/{disk}
		GET/v1/vms/{id}/exports/{export}/files/{file} POST/v1/credentials/renew GET/v1/log`)
	n := 0
	for _, methods := range doc.Paths {
		n += len(methods)
	}
	if n != len(specified) {
		t.Errorf("document has %d operations, want %d", n, len(specified))
	}
	for _, route := range specified {
		method, path, _ := strings.Cut(route, "/")
		if doc.Paths["/"+path][strings.ToLower(method)] == nil {
			t.Errorf("the document does not have %s /%s", method, path)
		}
	}
}
