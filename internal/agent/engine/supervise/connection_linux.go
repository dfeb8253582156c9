package supervise

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"syscall"
	"time"

	"freehold.dev/freehold/internal/kernel/fspath"
)

// connection carries JSON lines between an agent and a shim.
type connection struct {
	*net.UnixConn
	decoder *json.Decoder
}

func newConnection(conn net.Conn) *connection {
	return &connection{conn.(*net.UnixConn), json.NewDecoder(conn)}
}

// dial connects to the shim of the run in dir.
func dial(ctx context.Context, dir string) (*connection, error) {
	conn, err := fspath.Dial(ctx, filepath.Join(dir, socketName))
	if errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, syscall.ENOENT) {
		return nil, ErrGone
	}
	if err != nil {
		return nil, fmt.Errorf("connect to the supervisor: %w", err)
	}
	return newConnection(conn), nil
}

func (c *connection) send(e event) error { return json.NewEncoder(c).Encode(e) }

// greet sends the first command and returns the reply. If ctx is canceled, the shim still has
// detachGrace to reply, so that an agent's exit does not abort a start that is all but complete.
func (c *connection) greet(ctx context.Context, request command, timeout time.Duration) (e event, err error) {
	_ = c.SetDeadline(time.Now().Add(timeout))
	replied, finished := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(finished)
		select {
		case <-ctx.Done():
			_ = c.SetDeadline(time.Now().Add(detachGrace))
		case <-replied:
		}
	}()
	if err = json.NewEncoder(c).Encode(request); err == nil {
		err = c.decoder.Decode(&e)
	}
	close(replied)
	<-finished
	_ = c.SetDeadline(time.Time{})
	if err != nil {
		return e, fmt.Errorf("wait for the supervisor's reply: %w", err)
	}
	return e, e.check()
}

// check returns an error unless e is a successful first event in a known version.
func (e *event) check() error {
	switch {
	case e.Version != protocolVersion:
		return fmt.Errorf("the supervisor uses protocol version %d, but this agent supports %d", e.Version, protocolVersion)
	case e.NoSeccomp:
		return fmt.Errorf("%w: %w", ErrNoSeccomp, syscall.Errno(e.Errno))
	case e.Errno != 0:
		return syscall.Errno(e.Errno)
	case e.Failed != "":
		return errors.New(e.Failed)
	case e.State == nil:
		return errors.New("the supervisor's reply has no state")
	}
	return nil
}
