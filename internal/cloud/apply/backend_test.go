package apply

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/record"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest/fakeprovider"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// TestMain lets the test binary act as the supervisor.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == "tofu-run" {
		os.Exit(tofu.RunMain(context.Background(), os.Args[2:], tofu.Providers{tofutest.Address: fakeprovider.New}))
	}
	os.Exit(tofutest.Run(m))
}

// fixture is a service with one tenant and a directory for its test resources.
type fixture struct {
	*testing.T
	*Service
	dir, resourceDir string
	tenant           *cloud.Tenant
	woken            chan string
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	d := &fixture{T: t, dir: t.TempDir(), resourceDir: t.TempDir(), woken: make(chan string, 100)}
	s := testkit.StoreIn(t, d.dir, cloud.Kinds()...)
	d.tenant = &cloud.Tenant{}
	d.tenant.Name = "prod"
	if err := s.Update(t.Context(), func(tx store.Tx) error { return cloud.Tenants.Create(tx, d.tenant) }); err != nil {
		t.Fatal(err)
	}
	d.open(s)
	t.Cleanup(func() { d.close() })
	return d
}

func (d *fixture) config(s store.Store) Config {
	supervisor, err := tofutest.Supervisor()
	if err != nil {
		d.Fatal(err)
	}
	root, err := secrets.Open(d.Context(), s, filepath.Join(d.dir, "root.key"))
	if err != nil {
		d.Fatal(err)
	}
	return Config{
		Store: s, Dir: filepath.Join(d.dir, "tofu"), Root: root, Tofu: tofu.Binary{Path: tofutest.Double, Version: tofutest.Version},
		Supervisor: supervisor, KeepStates: 3, Grace: 5 * time.Second,
		Wake: func(tenant string) { d.woken <- tenant },
	}
}

func (d *fixture) open(s store.Store) {
	d.Helper()
	service, err := New(d.Context(), d.config(s))
	if err != nil {
		d.Fatal(err)
	}
	d.Service = service
}

func (d *fixture) close() {
	ctx, cancel := context.WithTimeout(context.Background(), wait.Timeout)
	defer cancel()
	if err := d.Service.Close(ctx); err != nil {
		d.Error(err)
	}
}

// fakeRun records an active run without starting a process, and returns its credential.
func (d *fixture) fakeRun(run string) string {
	d.Helper()
	credential := "credential of " + run
	err := d.Store.Update(d.Context(), func(tx store.Tx) error {
		rec, err := ReadRecord(tx, d.tenant.UID)
		if err != nil {
			return err
		}
		rec.Tenant = d.tenant.Name
		rec.Run = &Run{ID: run, Credential: hashCredential(credential), Started: time.Now()}
		rec.Lock = reservedLock(rec.Run)
		return errors.Join(putApply(tx, rec, runningApply(*rec.Run, tofu.Progress{})), rec.write(tx))
	})
	if err != nil {
		d.Fatal(err)
	}
	return credential
}

func (d *fixture) record() *Record {
	d.Helper()
	rec, err := d.Record(d.Context(), d.tenant.UID)
	if err != nil {
		d.Fatal(err)
	}
	return rec
}

// envelope returns a fake encrypted state.
func envelope(serial int, lineage, text string) string {
	raw, _ := json.Marshal(map[string]any{
		"serial": serial, "lineage": lineage, "meta": map[string]any{"key_provider.pbkdf2.tenant": "e30="},
		"encrypted_data": []byte(text), "encryption_version": "v0",
	})
	return string(raw)
}

type call struct {
	method, path, password, body, md5 string
}

func (d *fixture) call(c call) (int, string) {
	d.Helper()
	var header []string
	if c.password != "" {
		header = append(header, "Authorization", basicAuth(c.password))
	}
	if c.md5 != "" {
		header = append(header, "Content-MD5", c.md5)
	}
	resp := apitest.Client{T: d.T, Handler: d.StateHandler()}.Do(c.method, "/api/v1/tenants/prod/state"+c.path, c.body, header...)
	return resp.Status, string(resp.Body)
}

// basicAuth returns the Authorization header of a run.
func basicAuth(credential string) string {
	return "Basic " + base64.StdEncoding.EncodeToString([]byte("run:"+credential))
}

func TestBackendAuthorization(t *testing.T) {
	d := newFixture(t)
	if code, _ := d.call(call{method: "GET", password: "guess"}); code != http.StatusUnauthorized {
		t.Errorf("without a run: %d", code)
	}
	pw := d.fakeRun("run-1")
	state := envelope(1, "l", "one")
	for name, c := range map[string]struct {
		call
		want int
	}{
		"no credential":  {call{method: "GET"}, 401},
		"another":        {call{method: "POST", password: "guess", body: state}, 401},
		"no state yet":   {call{method: "GET", password: pw}, 404},
		"plain state":    {call{method: "POST", path: "?ID=run-1", password: pw, body: `{"version":4,"serial":1,"lineage":"l","resources":[]}`}, 400},
		"plain beside":   {call{method: "POST", path: "?ID=run-1", password: pw, body: strings.Replace(state, `{`, `{"resources":[],`, 1)}, 400},
		"no JSON":        {call{method: "POST", path: "?ID=run-1", password: pw, body: "state"}, 400},
		"nothing":        {call{method: "POST", path: "?ID=run-1", password: pw}, 400},
		"wrong sum":      {call{method: "POST", path: "?ID=run-1", password: pw, body: state, md5: "AAAA"}, 400},
		"no lock":        {call{method: "POST", password: pw, body: state}, 423},
		"another's lock": {call{method: "POST", path: "?ID=run-0", password: pw, body: state}, 423},
		"other method":   {call{method: "PATCH", password: pw}, 405},
	} {
		if code, body := d.call(c.call); code != c.want {
			t.Errorf("%s: %d %s, not %d", name, code, body, c.want)
		}
	}
	if d.record().State != nil {
		t.Fatal("a rejected request stored a state")
	}
	if code, body := d.call(call{method: "POST", path: "?ID=run-1", password: pw, body: state, md5: tofu.ContentMD5([]byte(state))}); code != 200 {
		t.Fatalf("%d %s", code, body)
	}
	if code, body := d.call(call{method: "GET", password: pw}); code != 200 || body != state {
		t.Errorf("%d %s", code, body)
	}
	next := d.fakeRun("run-2")
	if code, _ := d.call(call{method: "GET", password: pw}); code != http.StatusUnauthorized {
		t.Errorf("credential of a finished run: status %d", code)
	}
	reader, revoke := d.grantRead(readGrant{uid: d.tenant.UID})
	if code, _ := d.call(call{method: "GET", password: reader}); code != 200 {
		t.Errorf("read with a read-only credential: status %d", code)
	}
	if code, _ := d.call(call{method: "POST", path: "?ID=run-2", password: reader, body: envelope(2, "l", "two")}); code != http.StatusForbidden {
		t.Errorf("write with a read-only credential: status %d", code)
	}
	revoke()
	if code, _ := d.call(call{method: "GET", password: reader}); code != 401 {
		t.Errorf("revoked credential: status %d", code)
	}
	if code, _ := d.call(call{method: "GET", password: next}); code != 200 {
		t.Errorf("the next run: %d", code)
	}
}

func TestStateVersioning(t *testing.T) {
	d := newFixture(t)
	pw := d.fakeRun("run-1")
	post := func(body string) int {
		code, _ := d.call(call{method: "POST", path: "?ID=run-1", password: pw, body: body})
		return code
	}
	for i := 1; i <= 5; i++ {
		if code := post(envelope(i, "l", "text")); code != 200 {
			t.Fatal(code)
		}
	}
	if code := post(envelope(5, "l", "text")); code != 200 {
		t.Errorf("repeated write: status %d", code)
	}
	if code := post(envelope(5, "l", "other text")); code != 409 {
		t.Errorf("another state with the same serial: %d", code)
	}
	if code := post(envelope(4, "l", "text")); code != 409 {
		t.Errorf("an older state: %d", code)
	}
	if code := post(envelope(9, "m", "text")); code != 409 {
		t.Errorf("another lineage: %d", code)
	}
	var kept []store.BlobInfo
	err := d.Store.View(t.Context(), func(r store.Reader) (err error) {
		kept, err = r.Blobs(blobName(d.tenant.UID, "states/"))
		return err
	})
	if err != nil || len(kept) != 3 || d.record().State.Version != 5 {
		t.Errorf("kept %v, %v", kept, err)
	}
	if code, _ := d.call(call{method: "DELETE", path: "?ID=run-1", password: pw}); code != 200 {
		t.Error("delete", code)
	}
	if code, _ := d.call(call{method: "GET", password: pw}); code != 404 {
		t.Error("get after delete", code)
	}
	if code := post(envelope(1, "m", "text")); code != 200 {
		t.Errorf("a new state after a delete: %d", code)
	}
}

func TestStateLock(t *testing.T) {
	d := newFixture(t)
	pw := d.fakeRun("run-1")
	lock := func(method, id string) (int, string) {
		return d.call(call{method: method, path: "/lock", password: pw, body: `{"ID":"` + id + `","Who":"` + id + `"}`})
	}
	if code, _ := lock("LOCK", "a"); code != 200 {
		t.Fatal(code)
	}
	if code, body := lock("LOCK", "b"); code != 423 || !strings.Contains(body, `"Who":"a"`) {
		t.Errorf("%d %s", code, body)
	}
	if code, _ := lock("LOCK", "a"); code != 200 {
		t.Errorf("relock by the holder: status %d", code)
	}
	if code, body := lock("UNLOCK", "b"); code != 423 || !strings.Contains(body, `"Who":"a"`) {
		t.Errorf("%d %s", code, body)
	}
	if code, _ := d.call(call{method: "POST", path: "?ID=run-1", password: pw, body: envelope(1, "l", "x")}); code != 423 {
		t.Errorf("write with the wrong lock ID: status %d", code)
	}
	if code, _ := lock("UNLOCK", "a"); code != 200 {
		t.Error(code)
	}
	if code, _ := lock("LOCK", "b"); code != 200 {
		t.Error(code)
	}
	if code, _ := d.call(call{method: "LOCK", path: "/lock", password: pw, body: "x"}); code != 400 {
		t.Error(code)
	}
	// Settling a killed run releases its lock.
	if err := d.Settle(t.Context(), d.tenant.UID, "prod"); err != nil {
		t.Fatal(err)
	}
	rec := d.record()
	if rec.Lock != nil || rec.Run != nil || rec.Last.Result != string(tofu.Killed) {
		t.Errorf("after the run was settled: %+v", rec)
	}
}

func TestErase(t *testing.T) {
	d := newFixture(t)
	pw := d.fakeRun("run-1")
	d.call(call{method: "POST", path: "?ID=run-1", password: pw, body: envelope(1, "l", "x")})
	if err := d.Settle(t.Context(), d.tenant.UID, "prod"); err == nil {
		t.Log("settled a run whose state cannot be decrypted")
	}
	for range 2 {
		if err := d.Erase(t.Context(), d.tenant.UID); err != nil {
			t.Fatal(err)
		}
	}
	err := d.Store.View(t.Context(), func(r store.Reader) error {
		if _, n, err := cloud.Applies.List(r, store.Query{}); err != nil || n != 0 {
			t.Errorf("%d applies remain, error %v", n, err)
		}
		left, err := r.Blobs(record.Prefix)
		if len(left) > 0 {
			t.Errorf("left: %v", left)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := d.TenantSecrets(t.Context(), "prod"); !errors.Is(err, ErrNoSecrets) || !errors.Is(err, store.ErrNotFound) {
		t.Errorf("secrets: %v", err)
	}
	if _, err := d.TenantSecrets(t.Context(), "nobody"); !errors.Is(err, store.ErrNotFound) {
		t.Errorf("secrets of an unknown tenant: %v", err)
	}
}

func TestReleaseWakesQueuedTenants(t *testing.T) {
	d := newFixture(t)
	d.MaxParallel = 2
	for _, tenant := range []string{"a", "b"} {
		if err := d.acquire(tenant, tenant, false); err != nil {
			t.Fatal(err)
		}
	}
	for _, tenant := range []string{"c", "d", "e", "c"} {
		if err := d.acquire(tenant, tenant, false); !errors.Is(err, ErrSaturated) {
			t.Fatal(err)
		}
	}
	if !d.HasBacklog() {
		t.Error("HasBacklog() = false, want true")
	}
	d.Service.release("a")
	// c is woken but never starts, which must not block d and e.
	d.Service.release("b")
	d.Service.release("b")
	close(d.woken)
	var woken []string
	for tenant := range d.woken {
		woken = append(woken, tenant)
	}
	if got := strings.Join(woken, " "); got != "c d e" || d.HasBacklog() {
		t.Errorf("woken %s", got)
	}
	d.woken = make(chan string, 100)
}
