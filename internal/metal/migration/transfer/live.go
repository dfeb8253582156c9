package transfer

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	metalclient "freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/migration"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
)

// controlConn is the first connection of a live transfer. The others are relayed between the QEMU processes.
const controlConn = 0

// liveConns returns the number of connections: one each for control, the memory and every disk that is not shared.
func liveConns(req metalv1.StreamRequest) int {
	if req.SharedBootDisk {
		return 2 + req.Volumes
	}
	return 3 + req.Volumes
}

const (
	heartbeatInterval = 500 * time.Millisecond
	// heartbeatTimeout is how long a dead destination can keep the guest paused.
	heartbeatTimeout = 10 * time.Second
	// loadTimeout is how long the destination's QEMU may take to load what it has received.
	loadTimeout = 30 * time.Second

	maxMessageBytes = 256 * network.MaxConnections
)

// message is one line of JSON on the control connection. The destination sends only empty
// heartbeats, starting when its QEMU is ready. The source ends with Done or Error.
type message struct {
	Sent  int64 `json:"sent,omitempty"`
	Total int64 `json:"total,omitempty"`
	// Done means that the source has recorded the handover. Paused is then how long ago the guest stopped.
	Done          bool                 `json:"done,omitempty"`
	Paused        time.Duration        `json:"paused_ns,omitempty"`
	Connections   []network.Connection `json:"connections,omitempty"`
	FailedBootLog []byte               `json:"failed_boot_log,omitempty"`
	Error         *metalv1.Fault       `json:"error,omitempty"`
}

// link is one end of a live transfer.
type link struct {
	ctx     context.Context
	cancel  context.CancelCauseFunc
	conns   []net.Conn
	lines   *bufio.Scanner
	running sync.WaitGroup
}

func newLink(ctx context.Context, conns []net.Conn) *link {
	l := &link{conns: conns, lines: bufio.NewScanner(conns[controlConn])}
	l.lines.Buffer(nil, maxMessageBytes)
	l.ctx, l.cancel = context.WithCancelCause(ctx)
	return l
}

func (l *link) close() {
	l.cancel(nil)
	closeAll(l.conns...)
	l.running.Wait()
}

func (l *link) send(m message) error { return json.NewEncoder(l.conns[controlConn]).Encode(m) }

func (l *link) receive() (m message, err error) {
	if err := l.conns[controlConn].SetReadDeadline(time.Now().Add(heartbeatTimeout)); err != nil {
		return m, fmt.Errorf("set read deadline: %w", err)
	}
	if !l.lines.Scan() {
		return m, cmp.Or(l.lines.Err(), io.ErrUnexpectedEOF)
	}
	return m, json.Unmarshal(l.lines.Bytes(), &m)
}

// heartbeat sends messages until the link is closed.
func (l *link) heartbeat(next func() message) {
	l.running.Go(func() {
		for l.send(next()) == nil {
			select {
			case <-time.After(heartbeatInterval):
			case <-l.ctx.Done():
				return
			}
		}
	})
}

// relay connects QEMU's sockets to the other host until either side closes them, or the link fails.
func (l *link) relay(local []net.Conn) {
	context.AfterFunc(l.ctx, func() { closeAll(local...) })
	remote := l.conns[controlConn+1:]
	if len(local) != len(remote) {
		l.cancel(&vm.RejectedError{Err: vm.ErrConflict, Message: "the guest's volumes differ between the hosts"})
		return
	}
	forward := func(dst, src net.Conn) {
		_, _ = io.Copy(dst, src) // QEMU itself reports a broken stream
		closeAll(dst, src)
	}
	for i := range local {
		l.running.Go(func() { forward(local[i], remote[i]) })
		l.running.Go(func() { forward(remote[i], local[i]) })
	}
}

// OfferLive implements [migration.Sender].
func (s *Server) OfferLive(ref migration.Ref, req metalv1.StreamRequest, begin, commit func(context.Context) error) metalv1.Stream {
	return s.offer(ref, liveConns(req), func(ctx context.Context, conns []net.Conn) error {
		l := newLink(ctx, conns)
		defer l.close()
		var sent, total atomic.Int64
		l.heartbeat(func() message { return message{Sent: sent.Load(), Total: total.Load()} })
		if _, err := l.receive(); err != nil {
			return fmt.Errorf("wait for the destination's QEMU: %w", err)
		}
		l.running.Go(func() {
			for {
				if _, err := l.receive(); err != nil {
					l.cancel(fmt.Errorf("receive the destination's heartbeat: %w", err))
					closeAll(conns...)
					return
				}
			}
		})
		timeout := liveTimeout(req)
		ctx, cancel := context.WithTimeoutCause(l.ctx, timeout, &vm.RejectedError{Err: vm.ErrLiveTimeout, Message: fmt.Sprintf(
			"the live transfer did not finish within %s; raise timeout_seconds or throughput_mibps, or use mode cold", timeout)})
		defer cancel()
		var pausedAt time.Time
		err := begin(ctx)
		if err == nil {
			pausedAt, err = s.Hypervisor.SendLive(ctx, ref.VM, vm.SendOptions{
				BytesPerSecond: int64(req.ThroughputMiBps) << 20,
				Progress: func(n, estimate int64) {
					sent.Store(n)
					total.Store(estimate)
				},
			}, l.relay)
		}
		var connections []network.Connection
		if err == nil {
			// The guest is paused and opens no more connections, so list them during the handover.
			var listing sync.WaitGroup
			listing.Go(func() { connections = s.Connections(ctx, ref.VM) })
			err = commit(ctx)
			listing.Wait()
		}
		if err != nil {
			err = cmp.Or(context.Cause(ctx), err)
			return errors.Join(err, l.send(message{Error: faultOf(err)}))
		}
		done := message{Done: true, Sent: sent.Load(), Total: total.Load(), Connections: connections}
		done.FailedBootLog = s.Hypervisor.FailedBootLog(ref.VM)
		done.Paused = time.Since(pausedAt)
		if err := l.send(done); err != nil {
			return fmt.Errorf("confirm the handover: %w", err)
		}
		<-l.ctx.Done() // the relay has data in flight until the destination hangs up
		return nil
	})
}

func liveTimeout(req metalv1.StreamRequest) time.Duration {
	return cmp.Or(time.Duration(req.TimeoutSeconds)*time.Second, migration.DefaultLiveTimeout)
}

// faultOf returns a fault that is safe to show to the destination.
func faultOf(err error) *metalv1.Fault {
	var rejected *vm.RejectedError
	switch {
	case errors.As(err, &rejected):
		return &metalv1.Fault{Code: metalv1.CodeConflict, Reason: migration.ReasonOf(rejected), Message: rejected.Message}
	case fsutil.IsFull(err):
		return &metalv1.Fault{Code: metalv1.CodeInsufficientCapacity, Message: "failed to mirror the disk: a file system is full"}
	}
	return &metalv1.Fault{Code: metalv1.CodeUnavailable, Message: "the live transfer was interrupted; see both hosts' logs, and repeat the request to try again"}
}

// errorOf converts a fault received from the source to an error.
func errorOf(fault *metalv1.Fault) error {
	err := &metalclient.Error{Code: fault.Code, Message: fault.Message}
	switch fault.Reason {
	case metalv1.ReasonLiveTimeout:
		return fmt.Errorf("%w: %w", vm.ErrLiveTimeout, err)
	case metalv1.ReasonUnsupportedHardware:
		return fmt.Errorf("%w: %w", vm.ErrUnsupportedHardware, err)
	}
	return err
}

// ReceiveLive implements [migration.Peer].
func (p *peer) ReceiveLive(ctx context.Context, req metalv1.StreamRequest, progress func(sent, total int64)) (paused time.Duration, err error) {
	// The source enforces the timeout. This longer one only guards against a faulty source.
	ctx, cancel := context.WithTimeout(ctx, liveTimeout(req)+2*loadTimeout)
	defer cancel()
	err = p.open(ctx, p.Stream, req, liveConns(req), func(conns []net.Conn) error {
		l := newLink(ctx, conns)
		defer l.close()
		loaded := make(chan error, 1)
		l.running.Go(func() {
			err := p.Hypervisor.ReceiveLive(l.ctx, p.vm, func(local []net.Conn) {
				l.relay(local)
				l.heartbeat(func() message { return message{} })
			})
			loaded <- err
			if err != nil {
				closeAll(conns[controlConn+1:]...) // the source fails and reports the cause
			}
		})
		last, err := l.awaitSource(progress)
		if err != nil {
			l.cancel(nil)
			loadErr := <-loaded
			// If this host's QEMU gave up, the source knows only that the stream broke.
			if metalclient.ErrorCode(err) == metalv1.CodeUnavailable && errors.As(loadErr, new(*vm.RejectedError)) {
				return loadFailed(loadErr)
			}
			return errors.Join(err, loadErr)
		}
		doneAt := time.Now()
		p.RestoreConnections(ctx, p.vm, last.Connections)
		select {
		case err = <-loaded:
		case <-time.After(loadTimeout):
			err = context.DeadlineExceeded
		}
		if err != nil {
			return loadFailed(err)
		}
		p.Hypervisor.RestoreBootLog(p.vm, last.FailedBootLog)
		paused = last.Paused + time.Since(doneAt)
		return nil
	})
	return paused, err
}

// loadFailed returns an error that tells clients why this host's QEMU did not load the guest.
func loadFailed(err error) error {
	cause := errors.New("the destination's QEMU exited or stopped responding without giving a reason")
	if output, ok := errors.AsType[*vm.RejectedError](err); ok {
		cause = fmt.Errorf("the destination's QEMU reported: %w", output)
	}
	return errors.Join(failed("the live transfer was interrupted", cause), err)
}

// awaitSource returns the message that confirms the handover.
func (l *link) awaitSource(progress func(sent, total int64)) (message, error) {
	for {
		m, err := l.receive()
		if err != nil {
			return m, failed("receive the source's heartbeat", err)
		}
		if m.Error != nil {
			return m, errorOf(m.Error)
		}
		progress(m.Sent, m.Total)
		if m.Done {
			return m, nil
		}
	}
}
