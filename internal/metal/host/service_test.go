package host

import (
	"context"
	"crypto/ed25519"
	"errors"
	"log/slog"
	"net/netip"
	"sync"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/balancer"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

const peerKey = "aGVsbG8gd29ybGQgaGVsbG8gd29ybGQgaGVsbG8gMDA="

// fakeHost implements the dependencies of a Service.
type fakeHost struct {
	mu       sync.Mutex
	peers    []metalv1.Peer
	images   []metalv1.ImageSpec
	fail     error
	calls    chan struct{}
	checkErr error
	closed   []metalv1.ManagementEndpoints
}

func (w *fakeHost) Ensure(_ context.Context, peers []metalv1.Peer) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	defer func() { w.calls <- struct{}{} }()
	if w.fail == nil {
		w.peers = peers
	}
	return w.fail
}

func (w *fakeHost) PublicKey() string { return "the host's key" }

func (w *fakeHost) SilentPeers() []string { return nil }

func (w *fakeHost) Sync(_ context.Context, images []metalv1.ImageSpec) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.images = images
	return nil
}

func (w *fakeHost) Check(metalv1.ImageSpec) error { return w.checkErr }

func (w *fakeHost) Total(context.Context) (metalv1.Capacity, error) {
	return metalv1.Capacity{CPUMillicores: 4000, MemoryMiB: 4096, StorageMiB: 10240, VirtualMachineCount: 10}, nil
}

func (w *fakeHost) Used() int64           { return 3 << 30 }
func (w *fakeHost) Reserved(string) int64 { return 1 << 30 }
func (w *fakeHost) names() (n []string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, p := range w.peers {
		n = append(n, p.Node)
	}
	return n
}

type vms []*vm.Record

func (v vms) List(context.Context) ([]*vm.Record, error) { return v, nil }

func newService(t *testing.T, s store.Store, w *fakeHost, machines vms) *Service {
	t.Helper()
	return New(Config{
		Balancers: balancer.New(nil, nil), Management: w,
		Store: s, Meter: w, VMs: machines, Images: w, Mesh: w, Pool: w, BlockedMerges: func() []string { return nil },
		Logger:   slog.New(slog.DiscardHandler),
		Versions: func() map[string]string { return map[string]string{"metald": "test"} },
		Faults:   func() []metalv1.Fault { return nil },
		Features: func() metalv1.HostFeatures { return metalv1.HostFeatures{} },
		Volumes:  func(context.Context) ([]metalv1.Volume, error) { return nil, nil },
	})
}

func openStore(t *testing.T) store.Store {
	t.Helper()
	return testkit.Store(t, vm.Records.Kind)
}

func request(t *testing.T) SyncRequest {
	t.Helper()
	public, _, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}
	return SyncRequest{
		WireGuardPeers: []metalv1.Peer{{
			Node: "host-2", PublicKey: peerKey, Endpoint: "192.0.2.1:51820",
			AllowedPrefixes: []netip.Prefix{netip.MustParsePrefix("100.64.1.0/24")},
		}},
		TrustedKeys: []token.Key{{ID: "k1", Public: public}},
	}
}

func TestSyncSurvivesFailuresAndRestarts(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := openStore(t)
		w := &fakeHost{calls: make(chan struct{}, 1000), fail: errors.New("no such device")}
		service := newService(t, s, w, nil)
		testkit.Run(t, service.Run)
		if _, err := service.Sync(t.Context(), request(t)); err != nil {
			t.Fatal(err)
		}
		for range 3 {
			wait.Receive(t, "the service configures the mesh", w.calls)
		}
		w.mu.Lock()
		w.fail = nil
		w.mu.Unlock()
		wait.Until(t, "the peers are applied", func() ([]string, bool) {
			names := w.names()
			return names, len(names) > 0
		})
		again := &fakeHost{calls: make(chan struct{}, 1000)}
		testkit.Run(t, newService(t, s, again, nil).Run)
		wait.Receive(t, "the service configures the mesh", again.calls)
		if got := again.names(); len(got) != 1 || got[0] != "host-2" {
			t.Errorf("after a restart the peers are %v", got)
		}
	})
}

func TestRejectedSyncChangesNothing(t *testing.T) {
	s := openStore(t)
	w := &fakeHost{calls: make(chan struct{}, 1000)}
	service := newService(t, s, w, nil)
	good := request(t)
	if _, err := service.Sync(t.Context(), good); err != nil {
		t.Fatal(err)
	}
	otherKey := request(t)
	otherKey.WireGuardPeers = nil
	twoPeers := good
	twoPeers.WireGuardPeers = append(twoPeers.WireGuardPeers, good.WireGuardPeers[0])
	badImage := good
	badImage.WireGuardPeers, badImage.Images = nil, []metalv1.ImageSpec{{Ref: "x"}}
	for _, c := range []struct {
		name    string
		request SyncRequest
		want    func(error) bool
	}{
		{"key ID conflict", otherKey, func(err error) bool { return errors.Is(err, token.ErrKeyConflict) }},
		{"duplicate peer", twoPeers, func(err error) bool { return errors.Is(err, network.ErrInvalidPeers) }},
		{"invalid image", badImage, func(err error) bool { var invalid *vm.InvalidError; return errors.As(err, &invalid) }},
	} {
		t.Run(c.name, func(t *testing.T) {
			if _, err := service.Sync(t.Context(), c.request); !c.want(err) {
				t.Errorf("Sync error = %v", err)
			}
		})
	}
	testkit.Run(t, service.Run)
	wait.Receive(t, "the service configures the mesh", w.calls)
	if got := w.names(); len(got) != 1 {
		t.Errorf("the peers are %v", got)
	}
}

func TestAvailableCapacity(t *testing.T) {
	admitted := &vm.Record{Spec: vm.Desired{VMSpec: metalv1.VMSpec{Compute: metalv1.Compute{CPUMillicores: 500, MemoryMiB: 1024}, DiskMiB: 2048}}}
	admitted.Status.Checkpoint.Admitted = true
	admitted.Name = "a"
	pending := &vm.Record{Spec: vm.Desired{VMSpec: metalv1.VMSpec{Compute: metalv1.Compute{CPUMillicores: 500, MemoryMiB: 9999}, DiskMiB: 99999}}}
	w := &fakeHost{calls: make(chan struct{}, 1000)}
	report, err := newService(t, openStore(t), w, vms{admitted, pending}).Sync(t.Context(), SyncRequest{})
	if err != nil {
		t.Fatal(err)
	}
	// 3 GiB is reserved, including 1 GiB for a disk whose desired size is 2 GiB.
	want := metalv1.Capacity{CPUMillicores: 3500, MemoryMiB: 3072, StorageMiB: 6144, VirtualMachineCount: 9}
	if report.Available != want {
		t.Errorf("available %+v, want %+v", report.Available, want)
	}
	if report.Versions["mesh_public_key"] != "the host's key" || report.Versions["metald"] != "test" || len(report.VirtualMachines) != 2 {
		t.Errorf("%+v", report)
	}
}

func TestMeshIsRepairedWithinSeconds(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		w := &fakeHost{calls: make(chan struct{}, 1000)}
		service := newService(t, openStore(t), w, nil)
		if _, err := service.Sync(t.Context(), request(t)); err != nil {
			t.Fatal(err)
		}
		testkit.Run(t, service.Run)
		<-time.After(time.Second)
		drift := func(fail error) {
			w.mu.Lock()
			w.peers, w.fail = nil, fail
			w.mu.Unlock()
			<-time.After(7 * time.Second)
		}
		cause := errors.New("the port is in use")
		drift(cause)
		if err := service.MeshFault(); !errors.Is(err, cause) {
			t.Errorf("while repairs fail, the fault is %v", err)
		}
		drift(nil)
		if err := service.MeshFault(); err != nil || len(w.names()) != 1 {
			t.Errorf("after a repair, the peers are %v and the fault is %v", w.names(), err)
		}
	})
}

type fullStore struct{ store.Store }

func (fullStore) Update(context.Context, func(store.Tx) error) error { return store.ErrFull }

func TestPeersApplyOnFullDisk(t *testing.T) {
	w := &fakeHost{calls: make(chan struct{}, 1000)}
	service := newService(t, fullStore{openStore(t)}, w, nil)
	testkit.Run(t, service.Run)
	if _, err := service.Sync(t.Context(), request(t)); !errors.Is(err, store.ErrFull) {
		t.Errorf("Sync error = %v", err)
	}
	wait.Until(t, "the peers are applied", func() ([]string, bool) {
		names := w.names()
		return names, len(names) > 0
	})
}
