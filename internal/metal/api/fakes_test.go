package api_test

import (
	"context"
	"net/http"
	"strings"
	"time"

	"github.com/coder/websocket"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/host"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/snapshot"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
)

// faultyVMs wraps the real manager with error injection.
type faultyVMs struct {
	*vm.Manager
	fail error
}

func (f *faultyVMs) Get(ctx context.Context, id string) (*vm.Record, error) {
	if f.fail != nil {
		return nil, f.fail
	}
	return f.Manager.Get(ctx, id)
}

func (f *faultyVMs) Create(ctx context.Context, id string, spec metalv1.VMSpec) (*vm.Record, error) {
	if f.fail != nil {
		return nil, f.fail
	}
	return f.Manager.Create(ctx, id, spec)
}

type fakeGuest struct {
	vm.Guest
	applies bool
}

func (g *fakeGuest) InstallKeys(context.Context, vm.GuestData) bool { return g.applies }
func (g *fakeGuest) Apply(context.Context, vm.GuestData) bool       { return g.applies }

type fakeHost struct {
	vms    *faultyVMs
	tokens *token.Store
	total  metalv1.Capacity
	last   host.SyncRequest
	fail   error
}

func (h *fakeHost) Total(context.Context) (metalv1.Capacity, error) { return h.total, nil }

func (h *fakeHost) Sync(ctx context.Context, r host.SyncRequest) (host.SyncResponse, error) {
	if h.fail != nil {
		return host.SyncResponse{}, h.fail
	}
	h.last = r
	if err := network.ValidatePeers(r.WireGuardPeers, nil); err != nil {
		return host.SyncResponse{}, err
	}
	if err := h.tokens.Store.Update(ctx, func(tx store.Tx) error { return token.Replace(tx, r.TrustedKeys) }); err != nil {
		return host.SyncResponse{}, err
	}
	return h.Report(ctx)
}

func (h *fakeHost) Region(context.Context) (metalv1.Region, error) {
	return metalv1.Region{WireGuardPeers: append([]metalv1.Peer{}, h.last.WireGuardPeers...), Record: h.last.Record}, h.fail
}

func (h *fakeHost) Report(ctx context.Context) (host.SyncResponse, error) {
	records, err := h.vms.List(ctx)
	return host.SyncResponse{
		Total: h.total, Available: h.total, VirtualMachines: records,
		Versions: map[string]string{"metald": "test", "qemu": "7.2.0"}, Uptime: 90*time.Second + time.Millisecond,
	}, err
}

type fakeSnapshots struct {
	vms   *faultyVMs
	taken *metalv1.Snapshot
	last  metalv1.SnapshotUpload
	fail  error
}

func (s *fakeSnapshots) Create(ctx context.Context, vmID string, memory bool) (metalv1.Snapshot, error) {
	if s.fail != nil {
		return metalv1.Snapshot{}, s.fail
	}
	if _, err := s.vms.Get(ctx, vmID); err != nil {
		return metalv1.Snapshot{}, err
	}
	s.taken = &metalv1.Snapshot{
		ID: "snap-1", VirtualMachineID: vmID, Status: metalv1.SnapshotStaged, CreatedAt: noon, ExpiresAt: noon.Add(48 * time.Hour),
		Artifacts: []metalv1.Artifact{{Name: "rootfs", SizeBytes: 1 << 20, SHA256: strings.Repeat("ab", 32), Parts: []metalv1.ArtifactPart{}}},
	}
	if memory {
		s.taken.Artifacts = append(s.taken.Artifacts, metalv1.Artifact{Name: "memory", SizeBytes: 1 << 20, SHA256: strings.Repeat("cd", 32)})
	}
	return *s.taken, nil
}

func (s *fakeSnapshots) Get(_ context.Context, id string) (metalv1.Snapshot, error) {
	switch {
	case s.fail != nil:
		return metalv1.Snapshot{}, s.fail
	case s.taken == nil || s.taken.ID != id:
		return metalv1.Snapshot{}, snapshot.ErrNotFound
	}
	return *s.taken, nil
}

func (s *fakeSnapshots) Upload(ctx context.Context, id string, u metalv1.SnapshotUpload) (metalv1.Snapshot, error) {
	if _, err := s.Get(ctx, id); err != nil {
		return metalv1.Snapshot{}, err
	}
	s.last, s.taken.Status = u, metalv1.SnapshotUploading
	s.taken.Artifacts[0].Progress, s.taken.Artifacts[0].StoredSizeBytes = 0.5, 4096
	s.taken.Artifacts[0].Parts = []metalv1.ArtifactPart{{Number: 1, ETag: `"e1"`, SizeBytes: 4096}}
	return *s.taken, nil
}

func (s *fakeSnapshots) Delete(ctx context.Context, id string) error {
	_, err := s.Get(ctx, id)
	if err == nil {
		s.taken = nil
	}
	return err
}

// fakeConsoles opens consoles that echo their input.
type fakeConsoles struct {
	grants []token.Grant
	fail   error
}

func (c *fakeConsoles) Open(_ context.Context, g token.Grant) (http.Handler, error) {
	if c.fail != nil {
		return nil, c.fail
	}
	c.grants = append(c.grants, g)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		conn, err := websocket.Accept(w, r, nil)
		if err != nil {
			return
		}
		defer conn.CloseNow()
		for {
			kind, data, err := conn.Read(r.Context())
			if err != nil {
				return
			}
			if err := conn.Write(r.Context(), kind, append([]byte(g.User+"@"+g.VM+":"), data...)); err != nil {
				return
			}
		}
	}), nil
}

func (c *fakeConsoles) ReadLog(string, int64, int) (metalv1.SerialLog, error) {
	return metalv1.SerialLog{Data: []byte("login: "), Next: 4096, Size: 4096}, nil
}
