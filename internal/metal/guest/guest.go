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
	"net/http"
	"os"
	"path/filepath"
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
	// ThawCommand runs ThawMain. Freeze requires it.
	ThawCommand []string
	// Wake, if set, is called when a guest reports that it installed new SSH keys.
	Wake func(id string)
	// Registry, if set, serves container images under /v2/ of the metadata service.
	Registry http.Handler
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
	// offeredKeys are the temporary keys that the guest's SSH server may fetch during a login.
	offeredKeys []string
	// etag identifies data and sessionKeys. acked is the last ETag that the guest acknowledged.
	etag, acked string
	// scriptedKeys is the generation of SSH keys that the key script installed through the agent.
	scriptedKeys int64
	// reportedKeys is the generation that the guest itself reported to the metadata service.
	reportedKeys int64
	// keyRun may be read with either Guests.mu or agentSem held. Writing it requires both.
	keyRun *keyRun
	// changed is closed when any of the above changes or the VM is removed.
	changed chan struct{}
	// clockFailures counts the failed attempts of the current clock check.
	clockFailures int
	// stopWatchdog is set from Freeze until Thaw.
	stopWatchdog func()
	// agentSem serializes access to the guest agent, which serves one client at a time.
	agentSem chan struct{}
}

// New returns an empty Guests.
func New(cfg Config) *Guests {
	if cfg.Wake == nil {
		cfg.Wake = func(string) {}
	}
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

// Apply implements [vm.Guest].
func (g *Guests) Apply(ctx context.Context, d vm.GuestData) bool {
	g.Update(d)
	return g.await(ctx, d.ID, (*machine).upToDate)
}

// Remove deletes the VM's state and seed.
func (g *Guests) Remove(_ context.Context, id string) error {
	g.mu.Lock()
	m, ok := g.vms[id]
	if ok {
		delete(g.vms, id)
		m.wake()
	}
	g.mu.Unlock()
	if ok {
		g.replaceWatchdog(m, nil)
	}
	if err := os.Remove(g.seedPath(id)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("remove the seed: %w", err)
	}
	return nil
}

// await reports whether cond, which runs with g.mu held, is true before ctx is done or the VM is
// removed.
func (g *Guests) await(ctx context.Context, id string, cond func(*machine) bool) bool {
	for {
		g.mu.Lock()
		m, known := g.vms[id]
		if !known || cond(m) {
			g.mu.Unlock()
			return known
		}
		changed := m.changed
		g.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
			return false
		}
	}
}

func (g *Guests) agentSocket(d vm.GuestData) string {
	return filepath.Join(g.cfg.BaseDir, "run", strconv.Itoa(d.UID-g.cfg.UIDBase), "qga.sock")
}

// withAgent calls f with the only connection to the VM's agent. If the guest runs no agent, it
// blocks until ctx is done.
func (g *Guests) withAgent(ctx context.Context, d vm.GuestData, f func(*machine, *agent) error) error {
	g.mu.Lock()
	m, ok := g.vms[d.ID]
	ok = ok && m.data != nil
	g.mu.Unlock()
	if !ok {
		return fs.ErrNotExist
	}
	select {
	case m.agentSem <- struct{}{}:
		defer func() { <-m.agentSem }()
	case <-ctx.Done():
		return ctx.Err()
	}
	a, err := dialAgent(ctx, g.agentSocket(d))
	if err != nil {
		return err
	}
	defer a.close()
	return f(m, a)
}

// notRunning reports whether an error from withAgent means that the VM has no process.
func notRunning(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ECONNREFUSED)
}

// upToDate reports whether the guest has read the current data from the metadata service.
func (m *machine) upToDate() bool { return m.acked == m.etag }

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
