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

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/retry"
	"freehold.dev/freehold/internal/metal/vm"
)

const (
	// dialWindow is how long to keep dialing a port after an attach or a disconnect.
	dialWindow               = 30 * time.Second
	firstBackoff, maxBackoff = 10 * time.Millisecond, time.Second
	// settleTime is how long to read from a new connection before aligning its output with the log.
	settleTime = 100 * time.Millisecond
	// inputTimeout limits each write to the guest.
	inputTimeout = 5 * time.Second
	chunkSize    = 32 << 10
	// trimEvery is the number of output bytes between log trims.
	trimEvery = 1 << 20
)

// port is one VM's serial port.
type port struct {
	id     string
	broker *Broker
	ctx    context.Context
	stop   context.CancelFunc
	done   chan struct{}
	kick   chan struct{}
	input  chan []byte
	// logOffset is how much of the log has been published. It is valid while disconnected.
	logOffset int64

	mu        sync.Mutex
	connected bool
	// connecting is set from the call to attach until dialing succeeds or is abandoned. Input is queued
	// during that time.
	connecting bool
	scrollback ring
	viewers    map[*viewer]struct{}
}

func newPort(b *Broker, id string) *port {
	p := &port{
		id: id, broker: b, done: make(chan struct{}), kick: make(chan struct{}, 1), input: make(chan []byte, 16),
		scrollback: ring{limit: Scrollback}, viewers: map[*viewer]struct{}{},
	}
	p.ctx, p.stop = context.WithCancel(b.ctx)
	// Load the scrollback before the first viewer arrives.
	log, end, err := readLog(b.logPath(id), 0)
	p.scrollback.write(log)
	p.logOffset = end
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		b.cfg.Logger.Warn("failed to read console log", slog.String("vm", id), slog.String("error", reason(err)))
	}
	return p
}

// attach starts connecting to the port unless it is already connected.
func (p *port) attach() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.connected {
		return
	}
	p.connecting = true
	select {
	case p.kick <- struct{}{}:
	default:
	}
}

func (p *port) run() {
	defer close(p.done)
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

// follow drains the port and reconnects, until dialing has failed for dialWindow.
func (p *port) follow() {
	delays := retry.NewBackOff(firstBackoff, maxBackoff)
	for waited := time.Duration(0); waited < dialWindow && p.ctx.Err() == nil; {
		conn, err := p.dial()
		if err == nil {
			p.drain(conn)
			delays.Reset()
			waited = 0
		}
		delay := delays.NextBackOff()
		select {
		case <-p.ctx.Done():
			return
		case <-time.After(delay):
		}
		waited += delay
	}
}

func (p *port) dial() (net.Conn, error) {
	r, err := vm.Load(p.ctx, p.broker.cfg.Store, p.id)
	if err != nil {
		return nil, err
	}
	return fspath.Dial(p.ctx, p.broker.serialPath(r.Spec.Slot))
}

// drain publishes the port's output until the connection closes.
func (p *port) drain(conn net.Conn) {
	defer conn.Close()
	defer context.AfterFunc(p.ctx, func() { _ = conn.Close() })()
	p.setConnected(true)
	defer p.setConnected(false)
	path := p.broker.logPath(p.id)
	defer func() { p.logOffset = logSize(path) }()
	closed := make(chan struct{})
	var writer sync.WaitGroup
	writer.Go(func() { p.writeInput(conn, closed) })
	defer writer.Wait()
	defer close(closed)

	joined := p.join(conn, path, nil)
	p.trim(path)
	buf := make([]byte, chunkSize)
	bytesSinceTrim := 0
	for {
		n, err := conn.Read(buf)
		if joined {
			p.publish(buf[:n])
		} else {
			joined = p.join(conn, path, buf[:n])
		}
		bytesSinceTrim += n
		if bytesSinceTrim >= trimEvery {
			bytesSinceTrim = 0
			p.trim(path)
		}
		if err != nil {
			return
		}
	}
}

// join closes the gap between the log and a new connection. It publishes the output that is only in
// the log, and then the connection's first output, starting with the bytes already received.
//
// It reports whether the connection had any output. If not, the caller must call it again: QEMU may
// not have accepted the connection yet, and until then it writes output only to the log.
func (p *port) join(conn net.Conn, path string, received []byte) bool {
	first := slices.Concat(received, p.readInitial(conn))
	if log, end, err := readLog(path, p.logOffset); err == nil {
		// QEMU writes to the socket before the log, so all output that is in both has arrived by now.
		first = append(first, buffered(conn)...)
		p.publish(missed(log, first))
		p.logOffset = end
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
	buf := make([]byte, Scrollback)
	n := 0
	if raw, err := socket.SyscallConn(); err == nil {
		// The next Read notices a broken connection.
		_ = raw.Control(func(fd uintptr) { n, _ = syscall.Read(int(fd), buf) })
	}
	return buf[:max(n, 0)]
}

// readInitial returns the output that arrives within settleTime.
func (p *port) readInitial(conn net.Conn) []byte {
	var output []byte
	_ = conn.SetReadDeadline(time.Now().Add(settleTime))
	defer func() { _ = conn.SetReadDeadline(time.Time{}) }()
	buf := make([]byte, chunkSize)
	for len(output) < 2*chunkSize {
		n, err := conn.Read(buf)
		output = append(output, buf[:n]...)
		if err != nil {
			break
		}
	}
	return output
}

func (p *port) setConnected(connected bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.connected = connected
	p.connecting = false
	if connected {
		return
	}
	// Discard queued input, so that it does not reach the next QEMU process.
	for {
		select {
		case <-p.input:
		default:
			return
		}
	}
}

func (p *port) trim(path string) {
	if err := trimLog(path); err != nil && !errors.Is(err, os.ErrNotExist) {
		p.broker.cfg.Logger.Warn("failed to trim console log", slog.String("vm", p.id), slog.String("error", reason(err)))
	}
}

// writeInput forwards viewer input to the guest. Input that times out is dropped.
func (p *port) writeInput(conn net.Conn, closed <-chan struct{}) {
	for {
		select {
		case <-closed:
			return
		case data := <-p.input:
			_ = conn.SetWriteDeadline(time.Now().Add(inputTimeout))
			n, _ := conn.Write(data)
			p.broker.metrics.input.Add(float64(n))
		}
	}
}

// publish appends output to the scrollback and sends it to all viewers.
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

func (p *port) session() session {
	return session{
		output: p.streamOutput, input: p.queueInput, close: func() {},
		resize: func(terminalSize) error { return nil }, // a serial port has no size
	}
}

// streamOutput sends a viewer the scrollback, followed by live output.
func (p *port) streamOutput(ctx context.Context, s *socket) error {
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

// queueInput queues a viewer's input. It drops the input if the VM is not running.
func (p *port) queueInput(ctx context.Context, data []byte) error {
	p.mu.Lock()
	accepting := p.connected || p.connecting
	p.mu.Unlock()
	if !accepting {
		return nil
	}
	select {
	case p.input <- data:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
