// Package console serves the serial consoles, displays and SSH shells of VMs over WebSockets.
//
// A guest blocks if its serial output is not read, so the broker is each port's only client and
// always reads. It keeps a scrollback in memory and trims the log that QEMU writes. Viewers receive
// the scrollback followed by live output, share the port's input, and stay connected across VM
// restarts. A slow viewer is disconnected, so it cannot block the guest or other viewers.
//
// In the ssh and exec modes, each viewer gets its own login, authenticated with a one-time key. In the
// vnc mode, each gets its own connection to QEMU, which skips frames for a slow one.
package console

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"path/filepath"
	"strconv"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
)

const (
	// Scrollback is how much of a port's output is kept in memory, in bytes.
	Scrollback = 256 << 10
	// LogSize is how much output is kept on disk, in bytes.
	LogSize = 8 << 20
)

// SessionKeys installs one-time SSH keys in guests.
type SessionKeys interface {
	// OfferSessionKey lets the guest's SSH server fetch a key for root until withdraw is called.
	OfferSessionKey(id, key string) (withdraw func())
	// SetSessionKeys replaces the keys that root accepts in addition to those in the VM spec. It
	// reports whether the guest received them before ctx was done.
	SetSessionKeys(ctx context.Context, id string, keys []string) bool
}

// Config configures a Broker.
type Config struct {
	Store store.Store
	// BaseDir contains run/<slot>/serial.sock and vms/<id>/serial.log.
	BaseDir string
	// Dial connects to a port of the guest in a slot.
	Dial func(ctx context.Context, slot, port int) (net.Conn, error)
	Keys SessionKeys
	// OpenDisplay connects to the VNC server of a VM.
	OpenDisplay func(ctx context.Context, id string) (net.Conn, error)
	// DeleteVM deletes a VM on a request to the local socket. force overrides a migration's lock.
	DeleteVM func(ctx context.Context, id string, force bool) error
	// AllowManagement gives a VM management access on a request to the local socket.
	AllowManagement func(ctx context.Context, id string) error
	// Logger and Registry are optional.
	Logger   *slog.Logger
	Registry prometheus.Registerer
	// LoginTimeout limits the time to open an SSH session or a display (default 15 s).
	LoginTimeout time.Duration
	// WriteTimeout limits each write to a viewer (default 10 s).
	WriteTimeout time.Duration
	// PingInterval is both the interval and the timeout of keepalive pings (default 30 s).
	PingInterval time.Duration
}

// Broker connects viewers to VM consoles. It implements [vm.Console].
type Broker struct {
	cfg     Config
	metrics *metrics
	ctx     context.Context
	stop    context.CancelFunc
	running sync.WaitGroup

	mu     sync.Mutex
	closed bool
	ports  map[string]*port

	sessions       keyTracker
	displayViewers viewerCounts
}

var _ vm.Console = (*Broker)(nil)

// New returns a Broker. The caller must close it.
func New(cfg Config) *Broker {
	cfg.Logger = cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))
	cfg.LoginTimeout = cmp.Or(cfg.LoginTimeout, 15*time.Second)
	cfg.WriteTimeout = cmp.Or(cfg.WriteTimeout, 10*time.Second)
	cfg.PingInterval = cmp.Or(cfg.PingInterval, 30*time.Second)
	b := &Broker{cfg: cfg, metrics: newMetrics(cfg.Registry), ports: map[string]*port{}}
	b.ctx, b.stop = context.WithCancel(context.Background())
	b.sessions = keyTracker{store: cfg.Store, guests: cfg.Keys, open: map[string]*guestKeys{}}
	b.displayViewers.byVM = map[string]int{}
	return b
}

// Run serves the local console socket and revokes leftover session keys until ctx is done.
func (b *Broker) Run(ctx context.Context) error {
	var sweeper sync.WaitGroup
	defer sweeper.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	sweeper.Go(func() { b.sessions.sweep(ctx, b.cfg.Logger) })
	return b.serveLocal(ctx)
}

// Close disconnects all viewers and ports.
func (b *Broker) Close() {
	b.mu.Lock()
	b.closed = true
	b.mu.Unlock()
	b.stop()
	b.running.Wait()
}

// Attach implements [vm.Console].
func (b *Broker) Attach(id string) {
	if p := b.port(id); p != nil {
		p.attach()
	}
}

// Remove implements [vm.Console].
func (b *Broker) Remove(_ context.Context, id string) error {
	b.mu.Lock()
	p := b.ports[id]
	delete(b.ports, id)
	b.mu.Unlock()
	if p != nil {
		p.stop()
		<-p.done
		b.metrics.ports.Dec()
	}
	if err := fsutil.Remove(b.logPath(id)); err != nil {
		return fmt.Errorf("remove console log: %w", err)
	}
	return nil
}

// port returns a VM's port, creating it if needed. It returns nil if the broker is closed.
func (b *Broker) port(id string) *port {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.closed {
		return nil
	}
	if p, ok := b.ports[id]; ok {
		return p
	}
	p := newPort(b, id)
	b.ports[id] = p
	b.metrics.ports.Inc()
	b.running.Go(p.run)
	return p
}

// Open returns a handler that upgrades one request to a WebSocket and serves the console, or
// [vm.ErrNotFound]. For a login it returns [vm.ErrConflict] if the VM is not running, and a 503
// problem if the login fails. For a display it returns [vm.ErrConflict] if the VM is not running, has
// none or has too many viewers.
func (b *Broker) Open(ctx context.Context, g token.Grant) (http.Handler, error) {
	r, err := vm.Load(ctx, b.cfg.Store, g.VM)
	if err != nil {
		return nil, err
	}
	if g.Mode == metalv1.ConsoleSSH || g.Mode == metalv1.ConsoleExec {
		return b.openShell(ctx, r, g)
	}
	if g.Mode == metalv1.ConsoleVNC {
		return b.openDisplay(ctx, r, g)
	}
	p := b.port(g.VM)
	if p == nil {
		return nil, errClosed()
	}
	return b.handler(g, p.session()), nil
}

func (b *Broker) serialPath(slot int) string {
	return filepath.Join(b.cfg.BaseDir, "run", strconv.Itoa(slot), "serial.sock")
}

func (b *Broker) logPath(id string) string {
	return filepath.Join(b.cfg.BaseDir, "vms", id, "serial.log")
}
