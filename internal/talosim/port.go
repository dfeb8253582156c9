package talosim

import (
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"time"
)

// linkState is the state of a machine's network link.
type linkState int

const (
	linkUp     linkState = iota
	linkRefuse           // new connections are refused and established ones are closed
	linkHang             // connections are accepted but carry no data, as if packets were dropped
)

// tcpPort is a machine's TCP port. It outlives its listeners and applies network faults below TLS.
type tcpPort struct {
	bind ListenFunc

	mu       sync.Mutex
	addr     netip.AddrPort
	vip      netip.Addr // a second address, if valid
	link     linkState
	changed  chan struct{}
	conns    map[*portConn]struct{}
	listener *portListener
}

func newTCPPort(bind ListenFunc, addr netip.Addr, port uint16) *tcpPort {
	return &tcpPort{bind: bind, addr: netip.AddrPortFrom(addr, port), changed: make(chan struct{}), conns: map[*portConn]struct{}{}}
}

// listen opens the port, which has at most one listener at a time. Closing the listener leaves
// established connections open.
func (p *tcpPort) listen() (net.Listener, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	l := &portListener{port: p, conns: make(chan net.Conn), done: make(chan struct{})}
	if p.link != linkRefuse {
		if err := l.open(); err != nil {
			return nil, err
		}
	}
	p.listener = l
	return l, nil
}

// setLink applies a link state, closing or reopening the underlying socket as needed.
func (p *tcpPort) setLink(link linkState) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.link == link {
		return nil
	}
	p.link = link
	close(p.changed)
	p.changed = make(chan struct{})
	if p.listener == nil {
		return nil
	}
	if link == linkRefuse {
		p.listener.closeSocket()
	} else if p.listener.tcp == nil {
		return p.listener.open()
	}
	return nil
}

func (p *tcpPort) state() (linkState, <-chan struct{}) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.link, p.changed
}

type portListener struct {
	port  *tcpPort
	tcp   net.Listener // guarded by port.mu; nil in linkRefuse
	vip   net.Listener // likewise; nil without a VIP
	conns chan net.Conn
	done  chan struct{}
	once  sync.Once
}

func (l *portListener) open() error {
	if err := l.openAt(l.port.addr.Addr(), &l.tcp); err != nil {
		return err
	}
	return l.openAt(l.port.vip, &l.vip)
}

// openAt closes *socket and, if addr is valid, replaces it with one that listens at addr. l.port.mu
// must be held.
func (l *portListener) openAt(addr netip.Addr, socket *net.Listener) error {
	if *socket != nil {
		(*socket).Close()
		*socket = nil
	}
	if !addr.IsValid() {
		return nil
	}
	tcp, err := l.port.bind("tcp4", netip.AddrPortFrom(addr, l.port.addr.Port()).String())
	if err != nil {
		return fmt.Errorf("listen on simulated machine port: %w", err)
	}
	*socket = tcp
	go func() {
		for {
			c, err := tcp.Accept()
			if err != nil {
				return
			}
			conn := &portConn{Conn: c, addr: addr, port: l.port, closed: make(chan struct{})}
			l.port.mu.Lock()
			live := *socket == tcp
			if live {
				l.port.conns[conn] = struct{}{}
			}
			l.port.mu.Unlock()
			if !live {
				c.Close()
				return
			}
			select {
			case l.conns <- conn:
			case <-l.done:
				conn.Close()
				return
			}
		}
	}()
	return nil
}

func (l *portListener) closeSocket() {
	for _, socket := range []net.Listener{l.tcp, l.vip} {
		if socket != nil {
			socket.Close()
		}
	}
	l.tcp, l.vip = nil, nil
}

// Accept implements net.Listener.
func (l *portListener) Accept() (net.Conn, error) {
	select {
	case c := <-l.conns:
		return c, nil
	case <-l.done:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener.
func (l *portListener) Close() error {
	l.once.Do(func() {
		close(l.done)
		l.port.mu.Lock()
		defer l.port.mu.Unlock()
		l.closeSocket()
		if l.port.listener == l {
			l.port.listener = nil
		}
	})
	return nil
}

// Addr implements net.Listener.
func (l *portListener) Addr() net.Addr {
	l.port.mu.Lock()
	defer l.port.mu.Unlock()
	return net.TCPAddrFromAddrPort(l.port.addr)
}

// setAddresses moves the port to an address and an optional VIP, and closes the connections to the
// addresses that it leaves.
func (p *tcpPort) setAddresses(addr, vip netip.Addr) (err error) {
	p.mu.Lock()
	if l := p.listener; l != nil && p.link != linkRefuse {
		if addr != p.addr.Addr() {
			err = l.openAt(addr, &l.tcp)
		}
		if vip != p.vip {
			err = errors.Join(err, l.openAt(vip, &l.vip))
		}
	}
	p.addr = netip.AddrPortFrom(addr, p.addr.Port())
	p.vip = vip
	conns := slices.Collect(maps.Keys(p.conns))
	p.mu.Unlock()
	for _, c := range conns {
		if c.addr != addr && c.addr != vip {
			c.Close()
		}
	}
	return err
}

// closeConns closes all established connections.
func (p *tcpPort) closeConns() {
	p.mu.Lock()
	conns := slices.Collect(maps.Keys(p.conns))
	p.mu.Unlock()
	for _, c := range conns {
		c.Close()
	}
}

// close closes the listener and all established connections.
func (p *tcpPort) close() {
	p.mu.Lock()
	l := p.listener
	p.mu.Unlock()
	if l != nil {
		l.Close()
	}
	p.closeConns()
}

// portConn is a connection whose reads and writes block in linkHang.
type portConn struct {
	net.Conn
	addr   netip.Addr // the local address
	port   *tcpPort
	once   sync.Once
	closed chan struct{}

	mu                          sync.Mutex
	readDeadline, writeDeadline time.Time // also enforced in linkHang
	deadlineChanged             notifier
}

// awaitLink blocks until the link no longer hangs, the deadline passes or c is closed.
func (c *portConn) awaitLink(deadline *time.Time) error {
	for {
		link, changed := c.port.state()
		if link != linkHang {
			return nil
		}
		deadlineChanged := c.deadlineChanged.wait()
		c.mu.Lock()
		at := *deadline
		c.mu.Unlock()
		select {
		case <-changed:
		case <-deadlineChanged:
		case <-timerAt(at):
			return os.ErrDeadlineExceeded
		case <-c.closed:
			return net.ErrClosed
		}
	}
}

func (c *portConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if perr := c.awaitLink(&c.readDeadline); perr != nil {
		return 0, perr
	}
	return n, err
}

func (c *portConn) Write(b []byte) (int, error) {
	if err := c.awaitLink(&c.writeDeadline); err != nil {
		return 0, err
	}
	return c.Conn.Write(b)
}

func (c *portConn) SetDeadline(t time.Time) error {
	c.updateDeadlines(func() { c.readDeadline, c.writeDeadline = t, t })
	return c.Conn.SetDeadline(t)
}

func (c *portConn) SetReadDeadline(t time.Time) error {
	c.updateDeadlines(func() { c.readDeadline = t })
	return c.Conn.SetReadDeadline(t)
}

func (c *portConn) SetWriteDeadline(t time.Time) error {
	c.updateDeadlines(func() { c.writeDeadline = t })
	return c.Conn.SetWriteDeadline(t)
}

func (c *portConn) updateDeadlines(set func()) {
	c.mu.Lock()
	set()
	c.mu.Unlock()
	c.deadlineChanged.broadcast()
}

func (c *portConn) Close() error {
	err := net.ErrClosed
	c.once.Do(func() {
		close(c.closed)
		c.port.mu.Lock()
		delete(c.port.conns, c)
		c.port.mu.Unlock()
		err = c.Conn.Close()
	})
	return err
}
