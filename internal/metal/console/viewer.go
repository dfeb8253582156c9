package console

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/coder/websocket"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/token"
)

const (
	// maxPending is how many bytes a viewer may fall behind.
	maxPending = 1 << 20
	// maxMessage is the maximum size of a message from a viewer.
	maxMessage = 64 << 10
	// closeGrace is how long a write in progress may continue after the console closes.
	closeGrace = time.Second
)

var (
	errSlow     = errors.New("the viewer reads too slowly")
	errProtocol = errors.New(`send binary messages, or text messages like {"resize":{"cols":80,"rows":24}}`)
	errRemoved  = errors.New("the virtual machine was deleted")
	errEnded    = errors.New("the session has ended")
)

func errClosed() error { return rest.Unavailable("the host daemon is shutting down; try again") }

// reason returns an error's text without file or socket paths.
func reason(err error) string {
	if op, ok := errors.AsType[*net.OpError](err); ok {
		return op.Err.Error()
	}
	return fsutil.StripPath(err).Error()
}

// viewer buffers the output that has not been sent to one client.
type viewer struct {
	wake       chan struct{}
	mu         sync.Mutex
	pending    []byte
	overflowed bool
}

func newViewer() *viewer { return &viewer{wake: make(chan struct{}, 1)} }

// push queues data. It returns false if the viewer has fallen too far behind.
func (v *viewer) push(data []byte) bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	if len(v.pending)+len(data) > maxPending {
		v.overflowed = true
	}
	if v.overflowed {
		v.pending = nil
	} else {
		v.pending = append(v.pending, data...)
	}
	select {
	case v.wake <- struct{}{}:
	default:
	}
	return !v.overflowed
}

func (v *viewer) take() ([]byte, bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	data := v.pending
	v.pending = nil
	return data, v.overflowed
}

// pump sends queued output until ctx is done.
func (v *viewer) pump(ctx context.Context, s *socket) error {
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-v.wake:
		}
		data, overflowed := v.take()
		if overflowed {
			return errSlow
		}
		for len(data) > 0 {
			n := min(len(data), chunkSize)
			if err := s.send(ctx, data[:n]); err != nil {
				return err
			}
			data = data[n:]
		}
	}
}

type terminalSize struct {
	Cols int `json:"cols" required:"true"`
	Rows int `json:"rows" required:"true"`
}

func (s terminalSize) valid() bool {
	const limit = 4096
	return s.Cols >= 1 && s.Cols <= limit && s.Rows >= 1 && s.Rows <= limit
}

type control struct {
	Resize *terminalSize `json:"resize" required:"true"`
}

var controls = rest.NewDecoder[control]()

// socket is a viewer's connection.
type socket struct {
	conn         *websocket.Conn
	writeTimeout time.Duration
}

func (s *socket) send(ctx context.Context, data []byte) error {
	writeCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), s.writeTimeout)
	defer cancel()
	// Canceling a write closes the connection, which would lose the close reason. So once ctx is done,
	// give the write closeGrace to finish.
	defer context.AfterFunc(ctx, func() { time.AfterFunc(closeGrace, cancel) })()
	err := s.conn.Write(writeCtx, websocket.MessageBinary, data)
	if errors.Is(writeCtx.Err(), context.DeadlineExceeded) {
		return errSlow
	}
	return err
}

// receive dispatches the viewer's messages until the connection closes or ctx is done.
func (s *socket) receive(ctx context.Context, input func([]byte) error, resize func(terminalSize) error) error {
	for {
		kind, data, err := s.conn.Read(ctx)
		if err != nil {
			return err
		}
		if kind == websocket.MessageBinary {
			err = input(data)
		} else {
			var c control
			if err := controls.Decode(data, &c); err != nil || !c.Resize.valid() {
				return errProtocol
			}
			err = resize(*c.Resize)
		}
		if err != nil {
			return err
		}
	}
}

// keepAlive pings the viewer and calls onTimeout if it does not respond.
func (s *socket) keepAlive(ctx context.Context, interval time.Duration, onTimeout context.CancelFunc) {
	tick := time.NewTicker(interval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		pingCtx, cancel := context.WithTimeout(ctx, interval)
		err := s.conn.Ping(pingCtx)
		cancel()
		if err != nil {
			_ = s.conn.CloseNow()
			onTimeout()
			return
		}
	}
}

// session is the guest's side of a console: a serial port, a shell or a display.
type session struct {
	// output streams to the viewer until the session ends or ctx is done.
	output func(ctx context.Context, s *socket) error
	input  func(ctx context.Context, data []byte) error
	resize func(terminalSize) error
	// close releases the session, even if output was never called. It is idempotent.
	close func()
}

// handler upgrades a request to a WebSocket and serves the session until either side closes it.
func (b *Broker) handler(g token.Grant, sess session) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer sess.close()
		if !b.track() {
			http.Error(w, errClosed().Error(), http.StatusServiceUnavailable)
			return
		}
		defer b.running.Done()
		conn, err := websocket.Accept(w, r, nil)
		if err != nil { // Accept has written the response
			return
		}
		conn.SetReadLimit(maxMessage)
		log := b.cfg.Logger.With(slog.String("vm", g.VM), slog.String("mode", string(g.Mode)), slog.String("user", g.User),
			slog.String("request_id", rest.RequestID(r.Context())), slog.String("operation_id", rest.ClientOperationID(r.Context())))
		log.Info("console opened")
		b.metrics.opened(g.Mode)
		s := &socket{conn, b.cfg.WriteTimeout}
		if g.Mode == metalv1.ConsoleExec || g.Mode == metalv1.ConsoleVNC { // bulk output can fill a slow link for some time
			s.writeTimeout = 2 * b.cfg.PingInterval
		}
		err = b.serve(r.Context(), s, sess)
		b.metrics.closed(g.Mode, errors.Is(err, errSlow))
		log.Info("console closed", slog.String("reason", reason(err)))
	})
}

// serve runs a session and sends the viewer a close reason when it ends.
func (b *Broker) serve(ctx context.Context, s *socket, sess session) error {
	sessionCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(b.ctx, cancel)()
	var wg sync.WaitGroup
	if draining := rest.Draining(ctx); draining != nil {
		wg.Go(func() {
			select {
			case <-draining:
				cancel()
			case <-sessionCtx.Done():
			}
		})
	}
	wg.Go(func() { s.keepAlive(sessionCtx, b.cfg.PingInterval, cancel) })
	// Read with the outer context: canceling a read closes the connection, which would lose the
	// close reason.
	received := make(chan error, 1)
	wg.Go(func() {
		defer cancel()
		received <- s.receive(ctx, func(data []byte) error { return sess.input(sessionCtx, data) }, sess.resize)
	})
	err := sess.output(sessionCtx, s)
	if errors.Is(err, context.Canceled) { // prefer the reader's error if it caused the cancellation
		select {
		case err = <-received:
		default:
		}
	}
	_ = s.conn.Close(closeStatus(err), closeReason(err))
	_ = s.conn.CloseNow()
	cancel()
	sess.close()
	wg.Wait()
	return err
}

// track registers a goroutine that Close must wait for. It returns false if the broker is closed.
// Otherwise the goroutine must call b.running.Done when it ends.
func (b *Broker) track() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.closed {
		return false
	}
	b.running.Add(1)
	return true
}

func closeStatus(err error) websocket.StatusCode {
	switch {
	case errors.Is(err, errSlow):
		return websocket.StatusPolicyViolation
	case errors.Is(err, errProtocol):
		return websocket.StatusUnsupportedData
	case errors.Is(err, errRemoved), errors.Is(err, errEnded):
		return websocket.StatusNormalClosure
	}
	return websocket.StatusGoingAway
}

func closeReason(err error) string {
	for _, known := range []error{errSlow, errProtocol, errRemoved, errEnded} {
		if errors.Is(err, known) {
			return known.Error()
		}
	}
	return "the console was closed"
}
