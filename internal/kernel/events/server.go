package events

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"time"

	"github.com/nats-io/nats-server/v2/server"
	"github.com/nats-io/nats.go"
	"golang.org/x/sys/unix"
)

const (
	startTimeout = time.Minute
	// maxPending is the number of bytes buffered for a slow subscriber before it is disconnected.
	maxPending = 2 << 20
	// maxSubscriptions is per connection.
	maxSubscriptions = 128
	// corruptAfter is the number of consecutive failures to open the stream after which its
	// directory is presumed corrupt.
	corruptAfter = 3
)

// Embedded configures an in-process NATS server.
type Embedded struct {
	// Dir holds the stream. If it is lost, the stream is rebuilt from the retained change log.
	Dir string
	// Listen is a "HOST:PORT" address. Port 0 picks a free port.
	Listen string
	// TLS is required for, and used only on, a non-loopback address.
	TLS          *tls.Config
	Authenticate Authenticate
}

// tlsConfig returns nil for a loopback address, or an error if Listen is invalid.
func (e *Embedded) tlsConfig() (*tls.Config, error) {
	host, port, err := net.SplitHostPort(e.Listen)
	if err != nil {
		return nil, err
	}
	if _, err := strconv.ParseUint(port, 10, 16); err != nil {
		return nil, fmt.Errorf("invalid port %q", port)
	}
	switch {
	case loopback(host):
		return nil, nil
	case e.TLS == nil:
		return nil, errors.New("a non-loopback address requires TLS: remove --plain-http or listen on loopback")
	}
	return e.TLS, nil
}

func loopback(host string) bool {
	if host == "localhost" {
		return true
	}
	ip, err := netip.ParseAddr(host)
	return err == nil && ip.IsLoopback()
}

// embedded runs the in-process server and restarts it after a failure.
type embedded struct {
	Embedded
	logger *slog.Logger

	// lastAddress is kept across restarts, so that subscribers can reconnect.
	lastAddress string

	mu        sync.Mutex
	server    *server.Server
	listening string
	stop      func()
}

// connect returns an in-process connection. It restarts the server only if it is stopped or
// unhealthy, as after a full disk, because a restart disconnects all subscribers.
func (e *embedded) connect(ctx context.Context) (*nats.Conn, error) {
	if e.checkBroker() != nil {
		e.close()
		if err := e.start(ctx); err != nil {
			e.close()
			e.lastAddress = ""
			return nil, err
		}
	}
	return connectInProcess(e.running())
}

// connectInProcess returns an unrestricted connection, whose inboxes clients cannot reach.
func connectInProcess(s *server.Server) (*nats.Conn, error) {
	return nats.Connect("", nats.InProcessServer(s), nats.CustomInboxPrefix("_SERVER"),
		nats.Name("freehold"), nats.NoReconnect(), nats.Timeout(startTimeout))
}

// checkBroker returns an error if the server is stopped or cannot read or write its stream.
func (e *embedded) checkBroker() error {
	s := e.running()
	if s == nil {
		return errors.New("NATS is not running")
	}
	if h := s.Healthz(nil); h.StatusCode == http.StatusServiceUnavailable {
		return fmt.Errorf("NATS: %s", h.Error)
	}
	return nil
}

func (e *embedded) running() *server.Server {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.server
}

func (e *embedded) start(ctx context.Context) error {
	if err := os.MkdirAll(e.Dir, 0o700); err != nil {
		return fmt.Errorf("%w: %w", errStream, err)
	}
	s, err := server.NewServer(&server.Options{
		ServerName: "freehold", DontListen: true, NoSigs: true, NoLog: true,
		JetStream: true, StoreDir: e.Dir, DisableJetStreamBanner: true,
		JetStreamMaxMemory: 1 << 20, JetStreamMaxStore: 4 * maxBytes,
		MaxPending: maxPending, MaxSubs: maxSubscriptions,
	})
	if err != nil {
		return fmt.Errorf("start NATS: %w", err)
	}
	log := &natsLog{logger: e.logger, fatal: make(chan error, 1)}
	const debug, trace, systemTrace = false, false, false
	s.SetLoggerV2(log, debug, trace, systemTrace)
	shutdown := func() {
		s.Shutdown()
		s.WaitForShutdown()
	}
	e.mu.Lock()
	e.server, e.stop = s, shutdown
	e.mu.Unlock()
	s.Start()
	deadline := time.Now().Add(startTimeout)
	for !s.ReadyForConnections(50 * time.Millisecond) {
		select {
		case err := <-log.fatal:
			if !s.JetStreamEnabled() {
				err = fmt.Errorf("%w: %w", errStream, err)
			}
			return err
		case <-ctx.Done():
			return ctx.Err()
		default:
			if time.Now().After(deadline) {
				return errors.New("start NATS: timed out")
			}
		}
	}
	select {
	case err := <-log.fatal:
		return err
	default:
	}
	config, err := e.tlsConfig()
	if err != nil {
		return err
	}
	l, err := new(net.ListenConfig).Listen(ctx, "tcp", cmp.Or(e.lastAddress, e.Listen))
	if err != nil {
		return fmt.Errorf("%w; choose another address with --nats-listen", err)
	}
	stopClients, err := serveClients(ctx, s, l, config, e.Authenticate)
	if err != nil {
		return errors.Join(err, l.Close())
	}
	e.lastAddress = l.Addr().String()
	e.mu.Lock()
	defer e.mu.Unlock()
	e.listening = e.lastAddress
	e.stop = func() {
		stopClients()
		shutdown()
	}
	return nil
}

// address returns the listen address, or "" if the server is not running.
func (e *embedded) address() string {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.listening
}

// corrupt reports whether err suggests a corrupt directory rather than a full disk.
func (e *embedded) corrupt(err error) bool {
	if !errors.Is(err, errStream) {
		return false
	}
	var disk unix.Statfs_t
	for _, dir := range []string{e.Dir, filepath.Dir(e.Dir)} {
		if unix.Statfs(dir, &disk) == nil {
			return disk.Bavail*uint64(disk.Bsize) > maxBytes
		}
	}
	return false
}

// quarantine moves the directory aside for inspection, replacing any earlier copy.
func (e *embedded) quarantine() error {
	e.close()
	target := filepath.Clean(e.Dir) + ".damaged"
	if err := os.RemoveAll(target); err != nil {
		return err
	}
	return os.Rename(e.Dir, target)
}

func (e *embedded) close() {
	e.mu.Lock()
	stop := e.stop
	e.server = nil
	e.listening = ""
	e.stop = nil
	e.mu.Unlock()
	if stop != nil {
		stop()
	}
}

// natsLog forwards NATS logs to slog and captures fatal errors instead of exiting.
type natsLog struct {
	logger *slog.Logger
	fatal  chan error
}

func (l *natsLog) log(level slog.Level, format string, v []any) {
	l.logger.Log(context.Background(), level, "NATS: "+fmt.Sprintf(format, v...))
}

func (l *natsLog) Fatalf(format string, v ...any) {
	select {
	case l.fatal <- fmt.Errorf("NATS: "+format, v...):
	default:
	}
}
func (l *natsLog) Errorf(format string, v ...any)  { l.log(slog.LevelWarn, format, v) }
func (l *natsLog) Warnf(format string, v ...any)   { l.log(slog.LevelWarn, format, v) }
func (l *natsLog) Noticef(format string, v ...any) { l.log(slog.LevelDebug, format, v) }
func (l *natsLog) Debugf(string, ...any)           {}
func (l *natsLog) Tracef(string, ...any)           {}
