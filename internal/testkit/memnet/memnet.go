// Package memnet is an in-memory network. Unlike a socket, a blocked connection does not stop the
// clock of a [testing/synctest] bubble, so real TLS, HTTP and gRPC can run in virtual time.
package memnet

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"sync"
	"syscall"
	"time"

	"google.golang.org/grpc/test/bufconn"
)

// bufferSize is how many bytes a connection buffers in each direction.
const bufferSize = 32 << 10

// Network connects dialers to listeners by address. The zero value is an empty network.
type Network struct {
	listeners sync.Map // address to *listener
}

// Listen is like [net.Listen] for an "ip:port". It returns EADDRINUSE if address has a listener.
func (n *Network) Listen(network, address string) (net.Listener, error) {
	addr, err := netip.ParseAddrPort(address)
	if err != nil {
		return nil, err
	}
	l := &listener{Listener: bufconn.Listen(bufferSize), network: n, addr: addr}
	if _, taken := n.listeners.LoadOrStore(addr.String(), l); taken {
		return nil, &net.OpError{Op: "listen", Net: network, Err: syscall.EADDRINUSE}
	}
	return l, nil
}

// Dial is like [net.Dialer.DialContext]. It returns ECONNREFUSED if address has no listener.
func (n *Network) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	l, ok := n.listeners.Load(address)
	if !ok {
		return nil, &net.OpError{Op: "dial", Net: network, Err: syscall.ECONNREFUSED}
	}
	return wrap(l.(*listener).DialContext(ctx))
}

type listener struct {
	*bufconn.Listener
	network *Network
	addr    netip.AddrPort
}

func (l *listener) Accept() (net.Conn, error) { return wrap(l.Listener.Accept()) }

func (l *listener) Addr() net.Addr { return net.TCPAddrFromAddrPort(l.addr) }

func (l *listener) Close() error {
	l.network.listeners.CompareAndDelete(l.addr.String(), l)
	return l.Listener.Close()
}

// conn suppresses stale read timeouts. bufconn expires a deadline asynchronously, so the expiry can
// take effect after the deadline was reset. net/http sets a past deadline and resets it after
// every request, and would then close the connection.
type conn struct {
	net.Conn
	mu           sync.Mutex
	readDeadline time.Time
}

func wrap(c net.Conn, err error) (net.Conn, error) {
	if err != nil {
		return nil, err
	}
	return &conn{Conn: c}, nil
}

func (c *conn) SetDeadline(t time.Time) error {
	return errors.Join(c.SetReadDeadline(t), c.SetWriteDeadline(t))
}

func (c *conn) SetReadDeadline(t time.Time) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.readDeadline = t
	return c.Conn.SetReadDeadline(t)
}

func (c *conn) Read(p []byte) (int, error) {
	for {
		n, err := c.Conn.Read(p)
		if !os.IsTimeout(err) {
			return n, err
		}
		if !c.rearm() {
			// Unlike bufconn's error, this one is temporary, so it does not break a TLS connection.
			return n, os.ErrDeadlineExceeded
		}
	}
}

// rearm clears a timeout and reports true if the current read deadline has not passed.
func (c *conn) rearm() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	pending := c.readDeadline.IsZero() || time.Now().Before(c.readDeadline)
	return pending && c.Conn.SetReadDeadline(c.readDeadline) == nil
}
