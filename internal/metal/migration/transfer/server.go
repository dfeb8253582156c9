// Package transfer moves the data of migrations between hosts, over mutual TLS.
//
// The destination requests a transfer through the coordination API and receives a ticket. It then
// opens one connection to the stream port for a set of files, or several for a running guest. Each
// starts with the ticket and a byte that numbers the connection.
package transfer

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"sync"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/migration"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
)

const (
	ticketBytes = 26
	// offerTimeout is how long a ticket is valid.
	offerTimeout = 30 * time.Second
	// connectTimeout bounds the setup of a connection.
	connectTimeout = 10 * time.Second
)

// Hypervisor moves running guests. See qemu.Hypervisor for the contract.
type Hypervisor interface {
	SendLive(ctx context.Context, id string, o vm.SendOptions, connect func([]net.Conn)) (pausedAt time.Time, err error)
	ReceiveLive(ctx context.Context, id string, connect func([]net.Conn)) error
	FailedBootLog(id string) []byte
	RestoreBootLog(id string, output []byte)
}

// Server is the source's side of transfers. It implements [migration.Sender]. All exported fields
// are required.
type Server struct {
	Listener net.Listener
	// TLS must verify client certificates.
	TLS        *tls.Config
	Hypervisor Hypervisor
	// Connections returns a VM's network connections, or none after a failure.
	Connections func(ctx context.Context, id string) []network.Connection
	// Ended is called with the migration ID after each transfer.
	Ended  func(id string)
	Logger *slog.Logger

	mu       sync.Mutex
	closed   bool
	sessions map[string]*session // by migration ID
	running  sync.WaitGroup
}

// session is a transfer that is on offer or in progress.
type session struct {
	destination, ticket string
	cancel              context.CancelFunc
	done                chan struct{}
	// Server.mu guards conns until connected is closed.
	conns     []net.Conn
	missing   int
	connected chan struct{}
}

// Run serves transfers until ctx is done, and then cancels them.
func (s *Server) Run(ctx context.Context) error {
	defer s.close()
	defer context.AfterFunc(ctx, func() { _ = s.Listener.Close() })()
	for {
		conn, err := s.Listener.Accept()
		if errors.Is(err, net.ErrClosed) {
			return nil
		}
		if err != nil {
			s.Logger.WarnContext(ctx, "failed to accept a stream connection", "error", err)
			select {
			case <-time.After(time.Second):
			case <-ctx.Done():
			}
			continue
		}
		s.running.Go(func() {
			if err := s.admit(ctx, conn); err != nil {
				s.Logger.WarnContext(ctx, "rejected a stream connection", "remote", conn.RemoteAddr().String(), "error", err)
				_ = conn.Close()
			}
		})
	}
}

func (s *Server) close() {
	s.mu.Lock()
	s.closed = true
	for _, sess := range s.sessions {
		sess.cancel()
	}
	s.mu.Unlock()
	s.running.Wait()
}

// admit passes a connection to the session whose ticket it presents.
func (s *Server) admit(ctx context.Context, raw net.Conn) error {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	defer context.AfterFunc(ctx, func() { _ = raw.Close() })()
	conn := tls.Server(raw, s.TLS)
	var hello [ticketBytes + 1]byte
	if _, err := io.ReadFull(conn, hello[:]); err != nil {
		return fmt.Errorf("read ticket: %w", err)
	}
	caller := conn.ConnectionState().PeerCertificates[0].Subject.CommonName
	index := int(hello[ticketBytes])
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, sess := range s.sessions {
		authorized := subtle.ConstantTimeCompare([]byte(sess.ticket), hello[:ticketBytes]) == 1 && sess.destination == caller
		if authorized && index < len(sess.conns) && sess.conns[index] == nil {
			sess.conns[index] = abruptConn{conn}
			sess.missing--
			if sess.missing == 0 {
				close(sess.connected)
			}
			return nil
		}
	}
	return errors.New("the ticket is unknown, expired, already used or issued to another host")
}

// abruptConn closes without sending the TLS close alert, which would block for seconds on a dead link.
// The alert is not needed to detect truncation, because every stream marks its own end.
type abruptConn struct{ *tls.Conn }

func (c abruptConn) Close() error { return c.NetConn().Close() }

// offer replaces a migration's transfer with one that calls serve once it has n connections.
func (s *Server) offer(ref migration.Ref, n int, serve func(context.Context, []net.Conn) error) metalv1.Stream {
	ctx, cancel := context.WithCancel(context.Background())
	sess := &session{
		destination: ref.Destination, ticket: rand.Text()[:ticketBytes], cancel: cancel, done: make(chan struct{}),
		conns: make([]net.Conn, n), missing: n, connected: make(chan struct{}),
	}
	stream := metalv1.Stream{Port: s.Listener.Addr().(*net.TCPAddr).Port, Ticket: sess.ticket}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		cancel()
		return stream
	}
	previous := s.sessions[ref.ID]
	if s.sessions == nil {
		s.sessions = map[string]*session{}
	}
	s.sessions[ref.ID] = sess
	s.running.Go(func() {
		defer s.Ended(ref.ID)
		defer s.end(ref.ID, sess)
		previous.stop()
		select {
		case <-sess.connected:
			defer context.AfterFunc(ctx, func() { closeAll(sess.conns...) })()
			if err := serve(ctx, sess.conns); err != nil {
				s.Logger.Warn("migration transfer failed", "migration", ref.ID, "vm", ref.VM, "error", err)
			}
		case <-time.After(offerTimeout):
		case <-ctx.Done():
		}
	})
	return stream
}

func (s *Server) end(id string, sess *session) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.sessions[id] == sess {
		delete(s.sessions, id)
	}
	sess.cancel()
	closeAll(sess.conns...)
	close(sess.done)
}

// stop cancels the session, if there is one, and waits for it.
func (sess *session) stop() {
	if sess != nil {
		sess.cancel()
		<-sess.done
	}
}

func closeAll(conns ...net.Conn) {
	for _, c := range conns {
		if c != nil {
			_ = c.Close()
		}
	}
}

func (s *Server) session(id string) *session {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.sessions[id]
}

// Active implements [migration.Sender].
func (s *Server) Active(id string) bool { return s.session(id) != nil }

// Cancel implements [migration.Sender].
func (s *Server) Cancel(id string) { s.session(id).stop() }
