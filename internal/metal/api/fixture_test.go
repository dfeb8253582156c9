package api_test

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/api"
	"freehold.dev/freehold/internal/metal/failover"
	"freehold.dev/freehold/internal/metal/migration"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/storage/shared"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/metal/volume"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/wait"
)

var noon = time.Date(2026, 5, 1, 12, 0, 0, 0, time.UTC)

// fixture serves both APIs over mutual TLS, with a real store, VM manager and token store.
type fixture struct {
	failover *failover.Manager
	// saveFault is the result of saving a record for a failover.
	saveFault     error
	t             *testing.T
	pki           string
	atlas, coord  string // base URLs
	store         store.Store
	vms           *faultyVMs
	snapshots     *fakeSnapshots
	host          *fakeHost
	consoles      *fakeConsoles
	guest         *fakeGuest
	usage         fakeUsage
	origins       fakeOrigins
	unmounted     atomic.Bool
	key           ed25519.PrivateKey
	requireGrant  bool
	logs          *testkit.Buffer
	mu            sync.Mutex
	woken         []string
	clientsByName map[string]*http.Client
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	r := &fixture{t: t, pki: filepath.Join(t.TempDir(), "pki"), logs: &testkit.Buffer{}, guest: &fakeGuest{}, clientsByName: map[string]*http.Client{}}
	logger := slog.New(slog.NewJSONHandler(r.logs, &slog.HandlerOptions{Level: slog.LevelDebug}))
	certificates(t, r.pki)
	st := testkit.Store(t, vm.Records.Kind, vm.VolumeRecords.Kind, shared.KeyRecords.Kind, migration.Records.Kind, migration.SourceRecords.Kind)
	r.store = st
	tokens := &token.Store{Store: st}
	r.host = &fakeHost{tokens: tokens, total: metalv1.Capacity{CPUMillicores: 4000, MemoryMiB: 4096, StorageMiB: 65536, VirtualMachineCount: 100}}
	r.vms = &faultyVMs{Manager: vm.NewManager(vm.ManagerConfig{Store: st, Host: r.host, Guest: r.guest, UIDBase: 200000, Architecture: "amd64"})}
	r.host.vms = r.vms
	r.snapshots = &fakeSnapshots{vms: r.vms}
	r.consoles = &fakeConsoles{}
	config := api.Config{Version: "test", AtlasName: "atlas", Logger: logger}
	volumes := r.newVolumes()
	dependencies := api.Dependencies{
		Log: func() meta.ProcessLog {
			return meta.ProcessLog{Version: "v0.1.0", StartedAt: time.Date(2027, 1, 5, 6, 0, 0, 0, time.UTC), Lines: []string{`{"level":"INFO","msg":"serving"}`}}
		},
		VMs: r.vms, Snapshots: r.snapshots, Host: r.host, Consoles: r.consoles, Usage: &r.usage, Tokens: tokens,
		Migrations: migration.NewDestination(migration.DestinationConfig{Store: st, Host: r.host}), Source: r.newSource(tokens),
		Volumes: volumes, Restores: r.newRestores(volumes.Files), Exports: r.newExports(), StorageKeys: shared.New(shared.Config{Store: st}),
		Failover: r.newFailover(st), Credentials: noCredentials{}, Origins: &r.origins,
		IsUnmounted: func(context.Context, *vm.Record, int) bool { return r.unmounted.Load() },
		ProbeAddress: func(_ context.Context, a netip.Addr) error {
			return &network.ConflictError{Address: a, Owner: "a gateway of the host"}
		},
		Wake: func(id string) { r.mu.Lock(); defer r.mu.Unlock(); r.woken = append(r.woken, id) },
	}
	r.atlas = r.serve(api.New(config, dependencies).Handler(), pki.NamedAtlas("atlas"))
	r.coord = r.serve(api.NewCoordination(config, dependencies).Handler(), pki.AnyNode)
	r.trust()
	return r
}

// newVolumes returns a real volume manager without a controller.
func (r *fixture) newVolumes() *volume.Manager {
	files := storage.Volumes{BaseDir: r.t.TempDir(), Pool: storage.NewPool(r.host)}
	if err := os.Mkdir(filepath.Join(files.BaseDir, "vms"), 0o700); err != nil {
		r.t.Fatal(err)
	}
	return &volume.Manager{Store: r.store, Files: files, Sender: fakeSender{}, Logger: discard()}
}

// certificates creates the certificates of this region and of an untrusted one.
func certificates(t *testing.T, path string) {
	t.Helper()
	subjects := map[string]pki.Subject{
		"atlas":  {Name: "atlas", Role: pki.Atlas},
		"atlas2": {Name: "atlas2", Role: pki.Atlas},
		"node":   {Name: "host-1", Role: pki.Node, Hosts: []string{"127.0.0.1"}},
		"posing": {Name: "atlas", Role: pki.Node},
	}
	for _, p := range []string{path, path + "-other"} {
		if err := pki.EnsureDir(p, time.Now(), subjects); err != nil {
			t.Fatal(err)
		}
	}
}

func (r *fixture) credentials(dir, name, caDir string) *pki.Credentials {
	r.t.Helper()
	c, err := pki.Load(pki.Files{
		Certificate: filepath.Join(dir, name+".crt"), Key: filepath.Join(dir, name+".key"), CA: filepath.Join(caDir, "ca.crt"),
	})
	if err != nil {
		r.t.Fatal(err)
	}
	return c
}

// serve starts a server and returns its base URL.
func (r *fixture) serve(h http.Handler, admit pkiAdmit) string {
	r.t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		r.t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() {
		done <- rest.Serve(ctx, l, h, rest.ServeOptions{Logger: discard(), TLS: r.credentials(r.pki, "node", r.pki).Server(admit)})
	}()
	r.t.Cleanup(func() {
		for _, c := range r.clientsByName {
			c.CloseIdleConnections()
		}
		cancel()
		if err := <-done; err != nil {
			r.t.Error(err)
		}
	})
	return "https://" + l.Addr().String()
}

func (r *fixture) certificate(name string) *certificate {
	r.t.Helper()
	pair, err := tls.LoadX509KeyPair(filepath.Join(r.pki, name+".crt"), filepath.Join(r.pki, name+".key"))
	if err != nil {
		r.t.Fatal(err)
	}
	return pair.Leaf
}

func discard() *slog.Logger { return slog.New(slog.DiscardHandler) }

// client returns a client with the named certificate. The prefix "other/" selects the untrusted
// region, and an empty name selects no certificate.
func (r *fixture) client(name string) *http.Client {
	r.t.Helper()
	if c, ok := r.clientsByName[name]; ok {
		return c
	}
	dir, certificate := r.pki, name
	if other, ok := strings.CutPrefix(name, "other/"); ok {
		dir, certificate = r.pki+"-other", other
	}
	config := r.credentials(r.pki, "atlas", r.pki).Client("127.0.0.1")
	if name == "" {
		config.GetClientCertificate, config.Certificates = nil, nil
	} else {
		config = r.credentials(dir, certificate, r.pki).Client("127.0.0.1")
	}
	c := &http.Client{Transport: &http.Transport{TLSClientConfig: config, ForceAttemptHTTP2: true}}
	r.clientsByName[name] = c
	return c
}

// trust generates a console signing key and syncs it to the host.
func (r *fixture) trust() {
	r.t.Helper()
	public, private, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		r.t.Fatal(err)
	}
	r.key = private
	r.post("/v1/sync", object{"wireguard_peers": []any{}, "images": []any{}, "trusted_keys": []any{object{
		"kid": "k1", "kty": "OKP", "crv": "Ed25519", "x": base64.RawURLEncoding.EncodeToString(public),
	}}}).Want(200)
}

func (r *fixture) consoleToken(vmID string, mode metalv1.ConsoleMode) string {
	r.t.Helper()
	text, err := metal.Signer{KeyID: "k1", Key: r.key}.ConsoleToken(vmID, string(mode), "ada")
	if err != nil {
		r.t.Fatal(err)
	}
	return text
}

type (
	object   = map[string]any
	pkiAdmit = func(*certificate) error

	certificate = x509.Certificate
)

// as returns a client for the API at base that presents the named certificate.
func (r *fixture) as(name, base string) apitest.Client {
	r.t.Helper()
	return apitest.Client{T: r.t, URL: base, HTTP: r.client(name)}
}

func (r *fixture) get(path string, header ...string) *apitest.Response {
	r.t.Helper()
	return r.as("atlas", r.atlas).Do("GET", path, nil, header...)
}

func (r *fixture) put(path string, body any, header ...string) *apitest.Response {
	r.t.Helper()
	return r.as("atlas", r.atlas).Do("PUT", path, body, header...)
}

func (r *fixture) post(path string, body any, header ...string) *apitest.Response {
	r.t.Helper()
	return r.as("atlas", r.atlas).Do("POST", path, body, header...)
}

func (r *fixture) delete(path string) *apitest.Response {
	r.t.Helper()
	return r.as("atlas", r.atlas).Do("DELETE", path, nil)
}

// observe updates a record, as the controller would.
func (r *fixture) observe(id string, f func(*vm.Record)) {
	r.t.Helper()
	err := r.store.Update(r.t.Context(), func(tx store.Tx) error {
		rec, err := vm.Records.Get(tx, id)
		if err != nil {
			return err
		}
		f(rec)
		return vm.Records.Update(tx, rec)
	})
	if err != nil {
		r.t.Fatal(err)
	}
}

// finalize completes a VM's teardown.
func (r *fixture) finalize(id string) {
	r.t.Helper()
	err := r.store.Update(r.t.Context(), func(tx store.Tx) error {
		rec, err := vm.Records.Get(tx, id)
		if err != nil {
			return err
		}
		return vm.Finalize(tx, rec)
	})
	if err != nil {
		r.t.Fatal(err)
	}
}

// logLine waits for a log line that contains all words.
func (r *fixture) logLine(t *testing.T, words ...string) string {
	t.Helper()
	return wait.Until(t, fmt.Sprintf("a log line contains %q", words), func() (string, bool) {
		log := r.logs.String()
		for line := range strings.Lines(log) {
			if all(words, func(w string) bool { return strings.Contains(line, w) }) {
				return line, true
			}
		}
		return log, false
	})
}

func all[E any](list []E, is func(E) bool) bool {
	for _, e := range list {
		if !is(e) {
			return false
		}
	}
	return true
}

// fullSpec returns a create request with every field set.
func fullSpec() object {
	return object{
		"cpu_millicores": 2000, "memory_mib": 1024, "disk_mib": 8192,
		"image": object{
			"ref": "debian-13@1", "architecture": "amd64", "boot": "kernel",
			"rootfs": object{"url": "https://images.example/rootfs?signature=1", "sha256": strings.Repeat("a", 64)},
			"kernel": object{"url": "https://images.example/vmlinuz?signature=1", "sha256": strings.Repeat("b", 64)},
			"initrd": nil, "cmdline": "quiet", "cache_image": false,
		},
		"hostname": "web-1", "ssh_keys": []any{"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIPzVfYtPs4QX3Vv0l3zSoVx0IcsNbGD9Sr1oHVLqXBPc ada"},
		"user_data": "#cloud-config", "metadata": object{"k": "v"},
		"network": networkObject(),
		"power":   "running",
	}
}

func networkObject() object {
	return object{
		"egress": "uplink", "public_ipv4": "", "mesh_ipv4": "10.64.0.5", "mesh_ipv6": "fd00:64::5", "private_mbps": 0, "public_mbps": 100,
		"firewall": object{
			"enabled": true,
			"ingress": []any{object{"protocol": "tcp", "ports": "22", "prefixes": []any{"0.0.0.0/0", "::/0"}}},
			"egress":  []any{object{"protocol": "any", "ports": "", "prefixes": []any{"0.0.0.0/0"}}},
		},
	}
}

// with returns a copy of o with the field at a dotted path set to v, or removed if v is omit.
func with(o object, path string, v any) object {
	out := object{}
	maps.Copy(out, o)
	name, rest, nested := strings.Cut(path, ".")
	switch {
	case nested:
		out[name] = with(o[name].(object), rest, v)
	case v == omit:
		delete(out, name)
	default:
		out[name] = v
	}
	return out
}

type omission struct{}

var omit any = omission{}

var errSecret = errors.New("open /var/lib/freehold/metald/vms/web-1/disk.0.qcow2: pid 4711 uid 200007: permission denied")

// noCredentials accepts renewals, and reports nothing.
type noCredentials struct{}

func (noCredentials) Report() *metalv1.HostCredentials { return nil }
func (noCredentials) Renew(metalv1.CredentialsRenewal) {}
