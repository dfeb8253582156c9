package metal_test

import (
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"encoding/base64"
	"errors"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/api"
	"freehold.dev/freehold/internal/metal/host"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/snapshot"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit"
)

// fakeHost stands in for the subsystems that need root.
type fakeHost struct {
	vm.Guest
	store store.Store
}

func (fakeHost) Apply(context.Context, vm.GuestData) bool { return true }

func (fakeHost) Total(context.Context) (metalv1.Capacity, error) {
	return metalv1.Capacity{MemoryMiB: 1024, StorageMiB: 1024}, nil
}

func (h fakeHost) Sync(ctx context.Context, r host.SyncRequest) (host.SyncResponse, error) {
	err := h.store.Update(ctx, func(tx store.Tx) error { return token.Replace(tx, r.TrustedKeys) })
	return host.SyncResponse{Uptime: time.Minute}, err
}

func (fakeHost) Region(context.Context) (metalv1.Region, error) { return metalv1.Region{}, nil }

func (fakeHost) Report(context.Context) (host.SyncResponse, error) {
	return host.SyncResponse{Uptime: time.Minute}, nil
}

// Open returns a console that prints its mode.
func (fakeHost) Open(_ context.Context, g token.Grant) (http.Handler, error) {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if conn, err := websocket.Accept(w, r, nil); err == nil {
			_ = conn.Write(r.Context(), websocket.MessageBinary, []byte(g.Mode))
			_ = conn.Close(websocket.StatusNormalClosure, "")
		}
	}), nil
}

// echoSnapshots builds its results from its arguments.
type echoSnapshots struct{}

func (echoSnapshots) Create(_ context.Context, vmID string, memory bool) (metalv1.Snapshot, error) {
	if memory {
		return metalv1.Snapshot{}, snapshot.ErrNotImplemented
	}
	return metalv1.Snapshot{VirtualMachineID: vmID}, nil
}

func (echoSnapshots) Get(_ context.Context, id string) (metalv1.Snapshot, error) {
	return metalv1.Snapshot{ID: id}, nil
}

func (echoSnapshots) Upload(_ context.Context, id string, u metalv1.SnapshotUpload) (metalv1.Snapshot, error) {
	return metalv1.Snapshot{ID: id, Artifacts: []metalv1.Artifact{{Name: u.Artifacts[0].Name}}}, nil
}

func (echoSnapshots) Delete(_ context.Context, id string) error {
	if id == "busy" {
		return snapshot.ErrInUse
	}
	return nil
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func wantCode(t *testing.T, err error, code string) {
	t.Helper()
	if got := metal.ErrorCode(err); got != code {
		t.Errorf("error code = %q (%v), want %q", got, err, code)
	}
}

// setup serves the real API over mutual TLS and creates the VM "web" from a minimal spec.
func setup(t *testing.T) (*metal.Client, store.Store) {
	t.Helper()
	dir := t.TempDir()
	check(t, pki.EnsureDir(dir, time.Now(), map[string]pki.Subject{
		"atlas": {Name: "atlas", Role: pki.Atlas},
		"node":  {Name: "host", Role: pki.Node, Hosts: []string{"127.0.0.1"}},
	}))
	credentials := func(name string) *pki.Credentials {
		base := filepath.Join(dir, name)
		c, err := pki.Load(pki.Files{Certificate: base + ".crt", Key: base + ".key", CA: filepath.Join(dir, "ca.crt")})
		check(t, err)
		return c
	}
	db := testkit.StoreIn(t, dir, vm.Records.Kind)

	fake := fakeHost{store: db}
	server := httptest.NewUnstartedServer(api.New(api.Config{AtlasName: "atlas", Logger: slog.New(slog.DiscardHandler)}, api.Dependencies{
		VMs:       vm.NewManager(vm.ManagerConfig{Store: db, Host: fake, Guest: fake, Architecture: "amd64"}),
		Snapshots: echoSnapshots{}, Host: fake, Consoles: fake, Tokens: &token.Store{Store: db}, Wake: func(string) {},
	}).Handler())
	server.Listener = tls.NewListener(server.Listener, credentials("node").Server(pki.NamedAtlas("atlas")))
	server.Start()
	t.Cleanup(server.Close)

	transport := &http.Transport{TLSClientConfig: credentials("atlas").Client("127.0.0.1"), ForceAttemptHTTP2: true}
	t.Cleanup(transport.CloseIdleConnections)
	c := metal.New("https://"+server.Listener.Addr().String()+"/", &http.Client{Transport: transport})
	_, err := c.CreateVM(t.Context(), "web", metalv1.VMSpec{
		CPUMillicores: 1000, MemoryMiB: 128, DiskMiB: 256,
		Image: metalv1.ImageSpec{
			Ref: "debian", Architecture: "amd64", Boot: metalv1.BootDisk,
			RootFS: &metalv1.ImageSource{URL: "https://images.example/disk", SHA256: strings.Repeat("a", 64)},
		},
	})
	check(t, err)
	return c, db
}

func TestVMs(t *testing.T) {
	c, _ := setup(t)
	ctx := t.Context()
	if v, err := c.RestartVM(ctx, "web"); err != nil || v.Desired.RestartGeneration != 1 {
		t.Errorf("RestartVM = %+v, %v", v, err)
	}
	if v, err := c.SetPower(ctx, "web", metalv1.PowerPaused); err != nil || v.Desired.Power != metalv1.PowerPaused {
		t.Errorf("SetPower = %+v, %v", v, err)
	}
	if v, err := c.SetCompute(ctx, "web", metalv1.Compute{CPUMillicores: 500, MemoryMiB: 64}); err != nil || v.Desired.MemoryMiB != 64 {
		t.Errorf("SetCompute = %+v, %v", v, err)
	}
	if v, err := c.SetDisk(ctx, "web", 512); err != nil || v.Desired.DiskMiB != 512 {
		t.Errorf("SetDisk = %+v, %v", v, err)
	}
	if v, err := c.SetNetwork(ctx, "web", metalv1.NetworkSpec{Egress: metalv1.EgressNone}); err != nil || v.Desired.Network.Egress != metalv1.EgressNone {
		t.Errorf("SetNetwork = %+v, %v", v, err)
	}
	if v, err := c.GetVM(ctx, "web"); err != nil || v.Desired.Generation != 5 {
		t.Errorf("GetVM = %+v, %v", v, err)
	}
	if list, err := c.ListVMs(ctx); err != nil || len(list) != 1 || list[0].ID != "web" {
		t.Errorf("ListVMs = %+v, %v", list, err)
	}
	_, err := c.DeleteVM(ctx, "web")
	check(t, err)
	_, err = c.SetDisk(ctx, "web", 600)
	wantCode(t, err, metalv1.CodeConflict)
}

func TestGuestUpdatesReportApplied(t *testing.T) {
	c, db := setup(t)
	update := func(metadata map[string]string, want bool) {
		t.Helper()
		if _, applied, err := c.SetSSHKeys(t.Context(), "web", nil); err != nil || applied != want {
			t.Errorf("SetSSHKeys = %t, %v; want %t", applied, err, want)
		}
		if v, applied, err := c.SetMetadata(t.Context(), "web", metadata); err != nil || applied != want || !maps.Equal(v.Desired.Metadata, metadata) {
			t.Errorf("SetMetadata = %+v, %t, %v; want %t", v, applied, err, want)
		}
	}
	update(map[string]string{"role": "web"}, false)

	r, err := vm.Load(t.Context(), db, "web")
	check(t, err)
	r.Status.State, r.Status.Checkpoint.Network = metalv1.StateRunning, &network.GuestConfig{}
	check(t, db.Update(t.Context(), func(tx store.Tx) error { return vm.Records.Update(tx, r) }))
	update(nil, true)
}

func TestHealthAndSync(t *testing.T) {
	c, _ := setup(t)
	check(t, c.Health(t.Context()))
	if report, err := c.Report(t.Context()); err != nil || report.Host.Uptime != "1m0s" {
		t.Errorf("Report() = %+v, %v", report, err)
	}
	for _, s := range []metalv1.Sync{{}, {WireGuardPeers: []metalv1.Peer{{Node: "no-prefixes"}}}} {
		if report, err := c.Sync(t.Context(), s); err != nil || report.Host.Uptime != "1m0s" {
			t.Errorf("Sync(%+v) = %+v, %v", s, report, err)
		}
	}
}

func TestSnapshots(t *testing.T) {
	c, _ := setup(t)
	ctx := t.Context()
	if s, err := c.CreateSnapshot(ctx, "web", metalv1.SnapshotRequest{}); err != nil || s.VirtualMachineID != "web" {
		t.Errorf("CreateSnapshot = %+v, %v", s, err)
	}
	_, err := c.CreateSnapshot(ctx, "web", metalv1.SnapshotRequest{Memory: true})
	wantCode(t, err, metalv1.CodeNotImplemented)
	if s, err := c.GetSnapshot(ctx, "s1"); err != nil || s.ID != "s1" {
		t.Errorf("GetSnapshot = %+v, %v", s, err)
	}
	upload := metalv1.SnapshotUpload{Artifacts: []metalv1.ArtifactUpload{{Name: "kernel", Parts: []metalv1.PartTarget{{Number: 1}}}}}
	if s, err := c.UploadSnapshot(ctx, "s1", upload); err != nil || s.Artifacts[0].Name != "kernel" {
		t.Errorf("UploadSnapshot = %+v, %v", s, err)
	}
	check(t, c.DeleteSnapshot(ctx, "s1"))
	wantCode(t, c.DeleteSnapshot(ctx, "busy"), metalv1.CodeConflict)
}

func TestOpenConsole(t *testing.T) {
	c, _ := setup(t)
	public, private, err := ed25519.GenerateKey(nil)
	check(t, err)
	key := metalv1.TrustedKey{ID: "k", Type: "OKP", Curve: "Ed25519", X: base64.RawURLEncoding.EncodeToString(public)}
	_, err = c.Sync(t.Context(), metalv1.Sync{TrustedKeys: []metalv1.TrustedKey{key}})
	check(t, err)
	signed, err := metal.Signer{KeyID: "k", Key: private}.ConsoleToken("web", "ssh", "ada")
	check(t, err)

	conn, err := c.OpenConsole(t.Context(), "web", metalv1.ConsoleSSH, signed)
	check(t, err)
	defer conn.CloseNow()
	if _, data, err := conn.Read(t.Context()); err != nil || string(data) != "ssh" {
		t.Errorf("Read = %q, %v; want ssh", data, err)
	}
	_, err = c.OpenConsole(t.Context(), "web", metalv1.ConsoleSSH, signed)
	wantCode(t, err, metalv1.CodeUnauthorized)
}

func TestErrors(t *testing.T) {
	c, _ := setup(t)
	var e *metal.Error
	_, err := c.SetDisk(t.Context(), "web", 2048)
	wantCode(t, err, metalv1.CodeInsufficientCapacity)
	if !errors.As(err, &e) || e.StatusCode != http.StatusConflict || e.RequestID == "" || e.Retryable {
		t.Errorf("error = %#v", err)
	}
	_, err = c.GetVM(t.Context(), "web?escaped")
	wantCode(t, err, metalv1.CodeNotFound)

	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		http.Error(w, "no upstream", http.StatusBadGateway)
	}))
	defer proxy.Close()
	err = metal.New(proxy.URL, proxy.Client()).Health(t.Context())
	if !errors.As(err, &e) || e.Code != "" || e.Error() != "no upstream (HTTP 502)" {
		t.Errorf("proxy error = %#v", err)
	}
}

func TestDiskLimits(t *testing.T) {
	c, _ := setup(t)
	limits := metalv1.DiskLimits{ThroughputMiBps: 50, IOPS: 1000}
	if v, err := c.SetDiskWithLimits(t.Context(), "web", 256, limits); err != nil || v.Desired.DiskLimits != limits || v.Desired.Generation != 2 {
		t.Errorf("SetDiskWithLimits = %+v, %v", v, err)
	}
	if v, err := c.SetDisk(t.Context(), "web", 300); err != nil || v.Desired.DiskLimits != limits {
		t.Errorf("SetDisk must keep the limits: %+v, %v", v, err)
	}
	if v, err := c.SetDiskWithLimits(t.Context(), "web", 300, metalv1.DiskLimits{}); err != nil || v.Desired.DiskLimits != (metalv1.DiskLimits{}) {
		t.Errorf("SetDiskWithLimits must remove the limits: %+v, %v", v, err)
	}
}

func (fakeHost) ReadLog(string, int64, int) (metalv1.SerialLog, error) {
	return metalv1.SerialLog{Data: []byte("login: "), Next: 4096, Size: 4096}, nil
}
