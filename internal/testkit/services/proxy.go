package services

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// Proxy forwards TCP connections on loopback, and injects latency and faults.
type Proxy struct {
	// Address is host:port.
	Address string

	filter atomic.Pointer[func(toServer bool, data []byte) []byte]
	conns  sync.Map
}

// NewProxy forwards to target until the test ends. It delays data by latency in each direction.
func NewProxy(t testing.TB, target string, latency time.Duration) *Proxy {
	t.Helper()
	l, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	p := &Proxy{Address: l.Addr().String()}
	var accepting, forwarding sync.WaitGroup
	accepting.Go(func() {
		for {
			client, err := l.Accept()
			if err != nil {
				return
			}
			server, err := new(net.Dialer).DialContext(context.Background(), "tcp", target)
			if err != nil {
				client.Close()
				continue
			}
			p.conns.Store(client, nil)
			p.conns.Store(server, nil)
			forwarding.Go(func() { p.forward(server, client, true, latency) })
			forwarding.Go(func() { p.forward(client, server, false, latency) })
		}
	})
	t.Cleanup(func() {
		l.Close()
		accepting.Wait()
		p.Cut()
		forwarding.Wait()
	})
	return p
}

// Filter makes the proxy forward what f returns instead of the data. While it is set, one side does
// not learn that the other has closed its connection. A nil f removes the filter.
func (p *Proxy) Filter(f func(toServer bool, data []byte) []byte) {
	if f == nil {
		p.filter.Store(nil)
	} else {
		p.filter.Store(&f)
	}
}

// Cut closes all current connections.
func (p *Proxy) Cut() {
	for c := range p.conns.Range {
		c.(net.Conn).Close()
		p.conns.Delete(c)
	}
}

func (p *Proxy) forward(to, from net.Conn, toServer bool, latency time.Duration) {
	buffer := make([]byte, 256<<10)
	for {
		n, err := from.Read(buffer)
		data := buffer[:n]
		filter := p.filter.Load()
		if err != nil {
			if filter == nil {
				to.Close()
			}
			return
		}
		if filter != nil {
			data = (*filter)(toServer, data)
		}
		if latency > 0 {
			// Go's timers would round the delay up to a millisecond.
			delay := unix.NsecToTimespec(int64(latency))
			_ = unix.Nanosleep(&delay, nil)
		}
		_, _ = to.Write(data) // The other direction notices a failure.
	}
}
