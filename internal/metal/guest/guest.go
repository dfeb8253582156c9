// Package guest delivers configuration to guests: through a NoCloud seed at boot, and through a
// metadata service and the QEMU guest agent at run time.
package guest

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"syscall"

	"freehold.dev/freehold/internal/metal/vm"
)

// Config configures Guests.
type Config struct {
	// BaseDir contains the seeds, in vms/<id>, and the agent sockets, in run/<slot>.
	BaseDir string
	// UIDBase is the GID of all VMs. A VM's UID is UIDBase plus its slot.
	UIDBase int
	Logger  *slog.Logger
}

// Guests implements vm.Guest. Its state is in memory, so Update must be called again after a
// restart.
type Guests struct {
	cfg Config

	mu  sync.Mutex
	vms map[string]*machine
}

var _ vm.Guest = (*Guests)(nil)

// machine is the guest-visible state of one VM.
type machine struct {
	// data is nil until the first Update.
	data *vm.GuestData
	// sessionKeys are temporary SSH keys in addition to those in the spec.
	sessionKeys []string
	// etag identifies data and sessionKeys. acked is the last ETag that the guest acknowledged.
	etag, acked string
	// changed is closed when etag or acked changes or the VM is removed.
	changed chan struct{}
	// agentSem serializes access to the guest agent, which serves one client at a time.
	agentSem chan struct{}
}

// New returns an empty Guests.
func New(cfg Config) *Guests {
	return &Guests{cfg: cfg, vms: map[string]*machine{}}
}

// Update sets the data served by the metadata service. It ignores older versions.
func (g *Guests) Update(d vm.GuestData) {
	g.mu.Lock()
	defer g.mu.Unlock()
	m := g.machine(d.ID)
	if m.data != nil && d.Version < m.data.Version {
		return
	}
	m.data = &d
	m.updateETag()
}

// Apply calls Update and reports whether the running guest received the data before ctx was done:
// either its agent set the SSH keys, or it read them from the metadata service.
//
// The agent replaces all of root's authorized keys. It cannot deliver metadata, which the guest
// must fetch from the service.
func (g *Guests) Apply(ctx context.Context, d vm.GuestData) bool {
	g.Update(d)
	return g.push(ctx, d.ID)
}

// SetSessionKeys replaces root's temporary SSH keys and reports whether the guest received them.
// They are not persisted. For an unknown VM, they take effect with the first Update.
func (g *Guests) SetSessionKeys(ctx context.Context, id string, keys []string) bool {
	g.mu.Lock()
	m := g.machine(id)
	m.sessionKeys = slices.Clone(keys)
	m.updateETag()
	g.mu.Unlock()
	return g.push(ctx, id)
}

// Remove deletes the VM's state and seed.
func (g *Guests) Remove(_ context.Context, id string) error {
	g.mu.Lock()
	if m, ok := g.vms[id]; ok {
		delete(g.vms, id)
		m.wake()
	}
	g.mu.Unlock()
	if err := os.Remove(g.seedPath(id)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("remove the seed: %w", err)
	}
	return nil
}

// push waits for the guest to receive the current data and reports whether it did.
func (g *Guests) push(ctx context.Context, id string) bool {
	g.mu.Lock()
	m, ok := g.vms[id]
	if !ok || m.data == nil {
		g.mu.Unlock()
		return false
	}
	socket := filepath.Join(g.cfg.BaseDir, "run", strconv.Itoa(m.data.UID-g.cfg.UIDBase), "qga.sock")
	g.mu.Unlock()

	// Release the single agent connection before returning.
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	agentErr := make(chan error, 1)
	wg.Go(func() { agentErr <- g.setKeys(ctx, m, socket) })
	for {
		upToDate, removed, changed := g.state(id, m)
		if upToDate || removed {
			return upToDate
		}
		select {
		case err := <-agentErr:
			if err == nil {
				return true
			}
			if errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ECONNREFUSED) {
				return false // the VM is not running
			}
			g.cfg.Logger.DebugContext(ctx, "guest agent failed; waiting for the guest to read the metadata service",
				slog.String("vm", id), slog.Any("error", err))
		case <-changed:
		case <-ctx.Done():
			return false
		}
	}
}

// setKeys acquires the agent and sends it the keys that are current at that point.
func (g *Guests) setKeys(ctx context.Context, m *machine, socket string) error {
	select {
	case m.agentSem <- struct{}{}:
		defer func() { <-m.agentSem }()
	case <-ctx.Done():
		return ctx.Err()
	}
	a, err := dialAgent(ctx, socket)
	if err != nil {
		return err
	}
	defer a.close()
	g.mu.Lock()
	keys := m.keys()
	g.mu.Unlock()
	return a.setKeys(keys)
}

// state reports whether the guest is up to date and whether the VM was removed. The channel is
// closed on the next change.
func (g *Guests) state(id string, m *machine) (upToDate, removed bool, changed <-chan struct{}) {
	g.mu.Lock()
	defer g.mu.Unlock()
	removed = g.vms[id] != m
	return !removed && m.acked == m.etag, removed, m.changed
}

// ack records that the guest has the data identified by etag.
func (g *Guests) ack(m *machine, etag string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if m.acked != etag {
		m.acked = etag
		m.wake()
	}
}

// machine returns the VM's state, creating it if necessary. The caller must hold g.mu.
func (g *Guests) machine(id string) *machine {
	m, ok := g.vms[id]
	if !ok {
		m = &machine{changed: make(chan struct{}), agentSem: make(chan struct{}, 1)}
		g.vms[id] = m
	}
	return m
}

func (m *machine) keys() []string {
	return append(append([]string{}, m.data.SSHKeys...), m.sessionKeys...)
}

// updateETag recomputes the ETag and wakes waiters if it changed.
func (m *machine) updateETag() {
	if m.data == nil {
		return
	}
	content, _ := json.Marshal(struct {
		*vm.GuestData
		Session []string
	}{m.data, m.sessionKeys})
	sum := sha256.Sum256(content)
	etag := strconv.FormatInt(m.data.Version, 10) + "-" + hex.EncodeToString(sum[:8])
	if etag != m.etag {
		m.etag = etag
		m.wake()
	}
}

func (m *machine) wake() {
	close(m.changed)
	m.changed = make(chan struct{})
}
