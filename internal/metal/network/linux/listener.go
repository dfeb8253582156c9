package linux

import (
	"context"
	"net"

	"golang.org/x/net/netutil"
)

// listener closes its accepted connections when it is closed, so that a guest cannot delay a
// shutdown by keeping one open.
type listener struct {
	net.Listener
	ctx    context.Context
	cancel context.CancelFunc
}

// limit returns a listener that accepts at most n concurrent connections.
func limit(l net.Listener, n int) net.Listener {
	ctx, cancel := context.WithCancel(context.Background())
	return &listener{netutil.LimitListener(l, n), ctx, cancel}
}

func (l *listener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &connection{c, context.AfterFunc(l.ctx, func() { _ = c.Close() })}, nil
}

func (l *listener) Close() error {
	defer l.cancel()
	return l.Listener.Close()
}

type connection struct {
	net.Conn
	unregister func() bool
}

func (c *connection) Close() error {
	c.unregister()
	return c.Conn.Close()
}
