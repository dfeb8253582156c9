// Package qmp is a client for the QEMU Machine Protocol.
package qmp

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/fspath"
)

var (
	// ErrClosed means that either side closed the connection.
	ErrClosed = errors.New("QMP connection closed")
	// ErrUnresponsive means that QEMU did not reply in time and may be hung.
	ErrUnresponsive = errors.New("QMP request timed out")
	// ErrWrongPeer means that the socket does not belong to the expected process.
	ErrWrongPeer = errors.New("QMP socket belongs to another process")
)

// maxMessageBytes limits input from QEMU, which the guest may have compromised.
const maxMessageBytes = 4 << 20

// Error is an error reply from QEMU.
type Error struct {
	Command string `json:"-"`
	Class   string `json:"class"`
	Desc    string `json:"desc"`
}

func (e *Error) Error() string { return fmt.Sprintf("%s: %s", e.Command, e.Desc) }

// Client is a QMP connection. It is safe for concurrent use. QEMU serves one connection at a time.
type Client struct {
	conn    net.Conn
	timeout time.Duration
	events  func(name string)
	done    chan struct{}

	// writeMu is separate from mu so that a blocked write does not delay replies.
	writeMu sync.Mutex

	mu      sync.Mutex
	next    uint64
	pending map[uint64]chan message
}

type message struct {
	ID     *uint64         `json:"id"`
	Return json.RawMessage `json:"return"`
	Error  *Error          `json:"error"`
	Event  string          `json:"event"`
	QMP    json.RawMessage `json:"QMP"`
}

// Dial connects to the QMP socket at path and verifies that it belongs to pid. The timeout applies
// to the handshake and to each command. The events callback runs on the reader goroutine, so it
// must not wait for a reply.
func Dial(ctx context.Context, path string, pid int, timeout time.Duration, events func(name string)) (*Client, error) {
	conn, err := fspath.Dial(ctx, path)
	if err != nil {
		return nil, err
	}
	if err := checkPeer(conn.(*net.UnixConn), pid); err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	c := &Client{conn: conn, timeout: timeout, events: events, done: make(chan struct{}), pending: map[uint64]chan message{}}
	greeted := make(chan struct{})
	go c.read(greeted)
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-greeted:
		err = c.Execute(ctx, "qmp_capabilities", nil, nil)
	case <-c.done:
		err = ErrClosed
	case <-timer.C:
		err = ErrUnresponsive
	case <-ctx.Done():
		err = ctx.Err()
	}
	if err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

// checkPeer verifies that pid created the listening socket.
func checkPeer(conn *net.UnixConn, pid int) error {
	raw, err := conn.SyscallConn()
	if err != nil {
		return fmt.Errorf("access QMP socket: %w", err)
	}
	var peer *unix.Ucred
	var sockErr error
	if err := raw.Control(func(fd uintptr) { peer, sockErr = unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED) }); err != nil {
		return fmt.Errorf("access QMP socket: %w", err)
	}
	if sockErr != nil {
		return fmt.Errorf("get credentials of QMP peer: %w", sockErr)
	}
	if int(peer.Pid) != pid {
		return ErrWrongPeer
	}
	return nil
}

// Close closes the connection and waits for the reader goroutine.
func (c *Client) Close() {
	_ = c.conn.Close()
	<-c.done
}

// Done returns a channel that is closed when the connection closes.
func (c *Client) Done() <-chan struct{} { return c.done }

// Execute runs a command and decodes the reply into result. Both arguments and result may be nil.
// It returns an *Error if QEMU rejects the command, ErrUnresponsive on timeout and ErrClosed if the
// connection closes.
func (c *Client) Execute(ctx context.Context, command string, arguments, result any) error {
	return c.execute(ctx, command, arguments, result, nil)
}

// PassFile gives QEMU a copy of f, which a later command can refer to by name.
func (c *Client) PassFile(ctx context.Context, name string, f syscall.Conn) error {
	raw, err := f.SyscallConn()
	if err != nil {
		return fmt.Errorf("access descriptor %s: %w", name, err)
	}
	controlErr := raw.Control(func(fd uintptr) {
		err = c.execute(ctx, "getfd", map[string]string{"fdname": name}, nil, unix.UnixRights(int(fd)))
	})
	return errors.Join(controlErr, err)
}

// execute sends the command with the given ancillary data.
func (c *Client) execute(ctx context.Context, command string, arguments, result any, oob []byte) error {
	reply := make(chan message, 1)
	c.mu.Lock()
	c.next++
	id := c.next
	c.pending[id] = reply
	c.mu.Unlock()
	defer func() {
		c.mu.Lock()
		delete(c.pending, id)
		c.mu.Unlock()
	}()
	if err := c.write(command, arguments, id, oob); err != nil {
		return fmt.Errorf("%s: %w", command, err)
	}
	timer := time.NewTimer(c.timeout)
	defer timer.Stop()
	select {
	case m := <-reply:
		if m.Error != nil {
			m.Error.Command = command
			return m.Error
		}
		if result == nil {
			return nil
		}
		if err := json.Unmarshal(m.Return, result); err != nil {
			return fmt.Errorf("%s: decode reply: %w", command, err)
		}
		return nil
	case <-c.done:
		return fmt.Errorf("%s: %w", command, ErrClosed)
	case <-timer.C:
		return fmt.Errorf("%s: %w", command, ErrUnresponsive)
	case <-ctx.Done():
		return fmt.Errorf("%s: %w", command, ctx.Err())
	}
}

func (c *Client) write(command string, arguments any, id uint64, oob []byte) error {
	line, err := json.Marshal(struct {
		Execute   string `json:"execute"`
		Arguments any    `json:"arguments,omitempty"`
		ID        uint64 `json:"id"`
	}{command, arguments, id})
	if err != nil {
		return fmt.Errorf("encode command: %w", err)
	}
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	if err := c.conn.SetWriteDeadline(time.Now().Add(c.timeout)); err != nil {
		return errors.Join(ErrClosed, err)
	}
	if oob != nil { // sent with the first byte
		_, _, err = c.conn.(*net.UnixConn).WriteMsgUnix(line[:1], oob, nil)
		line = line[1:]
	}
	if err == nil {
		_, err = c.conn.Write(line)
	}
	if errors.Is(err, os.ErrDeadlineExceeded) {
		// A partial write leaves the connection unusable.
		return errors.Join(ErrUnresponsive, c.conn.Close())
	}
	if err != nil {
		return errors.Join(ErrClosed, err)
	}
	return nil
}

func (c *Client) read(greeted chan<- struct{}) {
	defer close(c.done)
	defer func() { _ = c.conn.Close() }()
	lines := bufio.NewScanner(c.conn)
	lines.Buffer(nil, maxMessageBytes)
	for lines.Scan() {
		var m message
		if err := json.Unmarshal(lines.Bytes(), &m); err != nil {
			return
		}
		switch {
		case m.QMP != nil && greeted != nil:
			close(greeted)
			greeted = nil
		case m.Event != "":
			c.events(m.Event)
		case m.ID != nil:
			c.mu.Lock()
			reply := c.pending[*m.ID]
			delete(c.pending, *m.ID)
			c.mu.Unlock()
			if reply != nil {
				reply <- m
			}
		}
	}
}
