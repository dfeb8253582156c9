package console

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"
)

const (
	// How long a port that cannot be connected to is tried after it was attached or lost, and how often.
	dialWindow               = 30 * time.Second
	firstBackoff, maxBackoff = 10 * time.Millisecond, time.Second
	// settle is how long a new connection is listened to before what it says is joined to the log.
	settle = 100 * time.Millisecond
	// inputTimeout is how long a guest may not take its input.
	inputTimeout = 5 * time.Second
	// chunk is what is read at once.
	chunk = 32 << 10
	// trimEvery is after how many bytes a log is trimmed again.
	trimEvery = 1 << 20
)

// port is one VM's serial port.
type port struct {
	id     string
	broker *Broker
	ctx    context.Context
	stop   context.CancelFunc
	ended  chan struct{}
	kick   chan struct{}
	input  chan []byte
	// seen is how much of the log is in the scrollback while nothing is connected.
	seen int64

	mu        sync.Mutex
	connected bool
	// awaited: it was attached, and will be connected to: input waits for that.
	awaited    bool
	scrollback ring
	viewers    map[*viewer]struct{}
}

func newPort(b *Broker, id string) *port {
	p := &port{
		id: id, broker: b, ended: make(chan struct{}), kick: make(chan struct{}, 1), input: make(chan []byte, 16),
		scrollback: ring{limit: Scrollback}, viewers: map[*viewer]struct{}{},
	}
	p.ctx, p.stop = context.WithCancel(b.ctx)
	// Before the first viewer looks.
	log, end, err := readLog(b.logPath(id), 0)
	p.scrollback.write(log)
	p.seen = end
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		b.cfg.Logger.Warn("a console's log cannot be read", slog.String("vm", id), slog.String("error", reason(err)))
	}
	return p
}

// attach has the port connected to, if it is not.
func (p *port) attach() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.connected {
		return
	}
	p.awaited = true
	select {
	case p.kick <- struct{}{}:
	default:
	}
}

func (p *port) run() {
	defer close(p.ended)
	for {
		select {
		case <-p.ctx.Done():
			return
		case <-p.kick:
		}
		p.follow()
		p.setConnected(false)
	}
}

// follow connects to the port, again and again, until there has been none for a while.
func (p *port) follow() {
	backoff := firstBackoff
	for waited := time.Duration(0); waited < dialWindow && p.ctx.Err() == nil; {
		conn, err := p.dial()
		if err == nil {
			p.drain(conn)
			backoff, waited = firstBackoff, 0
		}
		select {
		case <-p.ctx.Done():
			return
		case <-time.After(backoff):
		}
		waited += backoff
		backoff = min(2*backoff, maxBackoff)
	}
}

func (p *port) dial() (net.Conn, error) {
	r, err := p.broker.record(p.ctx, p.id)
	if err != nil {
		return nil, err
	}
	return (&net.Dialer{}).DialContext(p.ctx, "unix", p.broker.serialPath(r.Spec.Slot))
}

// drain reads all that the port says until it is gone.
func (p *port) drain(conn net.Conn) {
	defer conn.Close()
	defer context.AfterFunc(p.ctx, func() { _ = conn.Close() })()
	p.setConnected(true)
	defer p.setConnected(false)
	path := p.broker.logPath(p.id)
	defer func() { p.seen = logSize(path) }()
	gone := make(chan struct{})
	wrote := make(chan struct{})
	go func() {
		defer close(wrote)
		p.feed(conn, gone)
	}()
	defer func() { close(gone); <-wrote }()

	joined := p.join(conn, path, nil)
	p.trim(path)
	buf, since := make([]byte, chunk), 0
	for {
		n, err := conn.Read(buf)
		if joined {
			p.publish(buf[:n])
		} else {
			joined = p.join(conn, path, buf[:n])
		}
		if since += n; since >= trimEvery {
			since = 0
			p.trim(path)
		}
		if err != nil {
			return
		}
	}
}

// join publishes the output that only the log has, then the connection's first output, of which
// received was already read. It reports whether the connection had any. If not, QEMU may not have
// accepted it yet and may log more that it never sends, so the caller must join again.
func (p *port) join(conn net.Conn, path string, received []byte) bool {
	first := slices.Concat(received, p.first(conn))
	if log, end, err := readLog(path, p.seen); err == nil {
		// QEMU writes to the socket before the log, so all output that is in both has arrived by now.
		first = append(first, buffered(conn)...)
		p.publish(missed(log, first))
		p.seen = end
	}
	p.publish(first)
	return len(first) > 0
}

// buffered returns the data that can be read from conn without blocking.
func buffered(conn net.Conn) []byte {
	socket, ok := conn.(syscall.Conn)
	if !ok {
		return nil
	}
	buf, n := make([]byte, Scrollback), 0
	if raw, err := socket.SyscallConn(); err == nil {
		// The next Read notices a broken connection.
		_ = raw.Control(func(fd uintptr) { n, _ = syscall.Read(int(fd), buf) })
	}
	return buf[:max(n, 0)]
}

// first is what the port says in the first moment.
func (p *port) first(conn net.Conn) []byte {
	var said []byte
	_ = conn.SetReadDeadline(time.Now().Add(settle))
	defer func() { _ = conn.SetReadDeadline(time.Time{}) }()
	buf := make([]byte, chunk)
	for len(said) < 2*chunk {
		n, err := conn.Read(buf)
		said = append(said, buf[:n]...)
		if err != nil {
			break
		}
	}
	return said
}

func (p *port) setConnected(to bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.connected, p.awaited = to, false
	for !to { // what nobody took is not for the next process
		select {
		case <-p.input:
		default:
			return
		}
	}
}

func (p *port) trim(path string) {
	if err := trimLog(path); err != nil && !errors.Is(err, os.ErrNotExist) {
		p.broker.cfg.Logger.Warn("a console's log grows", slog.String("vm", p.id), slog.String("error", reason(err)))
	}
}

// feed writes viewers' input. A guest that does not take it loses it.
func (p *port) feed(conn net.Conn, gone <-chan struct{}) {
	for {
		select {
		case <-gone:
			return
		case data := <-p.input:
			_ = conn.SetWriteDeadline(time.Now().Add(inputTimeout))
			n, _ := conn.Write(data)
			p.broker.metrics.input.Add(float64(n))
		}
	}
}

// publish shows what the port said.
func (p *port) publish(data []byte) {
	if len(data) == 0 {
		return
	}
	p.broker.metrics.output.Add(float64(len(data)))
	p.mu.Lock()
	defer p.mu.Unlock()
	p.scrollback.write(data)
	for v := range p.viewers {
		if !v.push(data) {
			delete(p.viewers, v)
		}
	}
}

// session is a viewer's.
func (p *port) session() session {
	return session{
		output: p.show, input: p.enter, close: func() {},
		resize: func(size) error { return nil }, // a serial port has no size
	}
}

// show sends a viewer what the port said last, and then what it says.
func (p *port) show(ctx context.Context, s *socket) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(p.ctx, cancel)()
	v := newViewer()
	p.mu.Lock()
	v.push(p.scrollback.bytes())
	p.viewers[v] = struct{}{}
	p.mu.Unlock()
	defer func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		delete(p.viewers, v)
	}()
	err := v.pump(ctx, s)
	if p.ctx.Err() != nil && p.broker.ctx.Err() == nil {
		return errRemoved
	}
	return err
}

// enter takes a viewer's input. Where there is no port it goes nowhere, as on a machine that is off.
func (p *port) enter(ctx context.Context, data []byte) error {
	p.mu.Lock()
	heard := p.connected || p.awaited
	p.mu.Unlock()
	if !heard {
		return nil
	}
	select {
	case p.input <- data:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
