package balancer

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestFailoverWithoutFailback(t *testing.T) {
	run(t, func(t *testing.T, l *lan) {
		first, second := l.hosts[0], l.hosts[1]
		l.locked(func() { first.unplugged, l.dead = true, []netip.Addr{backendA} })
		l.want(1)
		if p := second.port(); !slices.Equal(p.Backends, []netip.Addr{backendB}) || !slices.Equal(p.Unreachable, []netip.Addr{backendA}) {
			t.Errorf("the backend that died with the host is still in use: %+v", p)
		}
		l.locked(func() { first.unplugged, second.announced = false, 0 })
		l.want(1)
		l.locked(func() {
			if second.announced == 0 {
				t.Error("the neighbors that learned the old owner were not corrected")
			}
		})
		l.locked(func() { first.unplugged, second.unplugged = true, true })
		l.want(2)
	})
}

func TestReturningStandbyDoesNotTakeTheAddress(t *testing.T) {
	run(t, func(_ *testing.T, l *lan) {
		l.locked(func() { l.hosts[2].unplugged = true })
		l.want(0)
		l.locked(func() { l.hosts[2].unplugged = false })
		l.want(0)
	})
}

func TestRestartChangesNothing(t *testing.T) {
	run(t, func(t *testing.T, l *lan) {
		h := l.hosts[0]
		h.stop()
		l.want(0)
		l.locked(func() { h.history = nil })
		h.start(h.config())
		l.want(0)
		h.stop()
		for _, a := range h.history {
			if a.Spec.PublicIPv4 != address || len(a.Forwarding.Ports[0].Backends) != 2 {
				t.Errorf("the restart applied %+v with %+v", a, a.Forwarding)
			}
		}
		h.start()
		l.want(1)
	})
}

func TestHostThatCannotServeGivesWay(t *testing.T) {
	run(t, func(_ *testing.T, l *lan) {
		l.locked(func() { l.hosts[0].noMesh = true })
		l.want(0)
		l.locked(func() { l.hosts[0].noBackends = true })
		l.want(1)
		l.locked(func() { l.hosts[1].pathFault = errors.New("the firewall drops everything") })
		l.want(2)
	})
}

func TestAddressIsTakenWithoutBackends(t *testing.T) {
	for _, tc := range []struct{ instances, running int }{{1, 1}, {2, 2}, {3, 3}, {2, 1}, {3, 1}} {
		t.Run(fmt.Sprintf("%d of %d hosts", tc.running, tc.instances), func(t *testing.T) {
			run(t, func(_ *testing.T, l *lan) {
				for _, h := range l.hosts {
					h.manager.Set(nil)
				}
				l.want()
				for _, h := range l.hosts[:tc.running] {
					lb := h.config()
					lb.Backends = nil
					lb.Instances = lb.Instances[:tc.instances]
					h.manager.Set([]metalv1.LoadBalancer{lb})
				}
				l.want(0)
			})
		})
	}
}

// cutOffFirst leaves the first host with one of three backends, and without its peers.
func (l *lan) cutOffFirst() {
	h, backendC := l.hosts[0], backendB.Next()
	lb := h.config()
	lb.Backends = append(lb.Backends, backendC)
	h.manager.Set([]metalv1.LoadBalancer{lb})
	l.want(0)
	l.locked(func() { h.noMesh, l.dead = true, []netip.Addr{backendB, backendC} })
}

func TestMinorityYieldsToMajority(t *testing.T) {
	run(t, func(_ *testing.T, l *lan) {
		l.cutOffFirst()
		l.want(1)
		l.want(1)
		l.locked(func() { l.hosts[0].noMesh, l.dead = false, nil })
		l.want(1)
	})
}

func TestLastSurvivorYieldsOnlyOnce(t *testing.T) {
	run(t, func(t *testing.T, l *lan) {
		l.cutOffFirst()
		l.locked(func() { l.hosts[1].unplugged, l.hosts[2].unplugged = true, true })
		<-time.After(time.Minute)
		l.want(0)
		if r := l.hosts[0].manager.Reports()[0]; r.Term != 2 || r.Error != nil {
			t.Errorf("got %+v", r)
		}
	})
}

func TestOneFailedChangeDoesNotMoveTheAddress(t *testing.T) {
	run(t, func(t *testing.T, l *lan) {
		h := l.hosts[0]
		l.locked(func() { h.failures, l.dead = 1, []netip.Addr{backendA} })
		l.want(0)
		if r := h.manager.Reports()[0]; r.Term != 1 || r.Error != nil || len(h.port().Backends) != 1 {
			t.Errorf("got %+v and %+v", r, h.port())
		}
	})
}

func TestOccupiedAddressIsReported(t *testing.T) {
	run(t, func(t *testing.T, l *lan) {
		l.locked(func() { l.occupied = true })
		l.hosts[0].manager.Set(nil)
		l.want()
		if r := l.hosts[1].manager.Reports()[0]; r.Error == nil || r.Error.Reason != metalv1.ReasonAddressInUse {
			t.Errorf("got %+v", r)
		}
		l.locked(func() { l.occupied = false })
		l.want(1)
	})
}

func TestBackendOutages(t *testing.T) {
	run(t, func(t *testing.T, l *lan) {
		h := l.hosts[0]
		l.locked(func() { l.dead = []netip.Addr{backendA, backendB} })
		<-time.After(2 * checkInterval)
		if len(h.port().Backends) != 2 {
			t.Error("a pause removed the backends")
		}
		l.want(0)
		if p := h.port(); len(p.Backends)+len(p.Unreachable) > 0 {
			t.Errorf("got %+v, want new connections refused and open ones kept", p)
		}
		l.locked(func() { l.dead = nil })
		l.want(0)
		if len(h.port().Backends) != 2 {
			t.Error("the backends did not return")
		}
	})
}

func TestPortWithoutACheckSkipsDeadBackends(t *testing.T) {
	run(t, func(t *testing.T, l *lan) {
		h, lb := l.hosts[0], l.hosts[0].config()
		lb.Ports = []metalv1.LoadBalancerPort{{Protocol: "udp", Port: 53, TargetPort: 53}}
		h.manager.Set([]metalv1.LoadBalancer{lb})
		l.locked(func() { l.dead = []netip.Addr{backendA} })
		l.want(0)
		if p := h.port(); p.Port != 53 || !slices.Equal(p.Backends, []netip.Addr{backendB}) {
			t.Errorf("got %+v", p)
		}
	})
}

func TestHTTPCheck(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		for response, want := range map[string]string{
			"HTTP/1.1 204 OK\r\n\r\n":                                      "<nil>",
			"HTTP/1.1 302 Found\r\nLocation: http://elsewhere\r\n\r\n":     "<nil>",
			"HTTP/1.1 503 Busy\r\n\r\n":                                    "HTTP status 503",
			"SSH-2.0\r\n":                                                  "no HTTP response",
			"HTTP/1.1 200 OK\r\n":                                          "no HTTP response",
			"HTTP/1.1 200 OK\r\nA: " + strings.Repeat("a", 1<<16) + "\n\n": "no HTTP response",
		} {
			client, server := net.Pipe()
			go func() {
				if request, err := http.ReadRequest(bufio.NewReader(server)); err == nil && request.RequestURI == "/up?a=b" {
					_, _ = io.WriteString(server, response)
				}
			}()
			c := check{target: netip.AddrPortFrom(backendA, 80), path: "/up?a=b"}
			if err := c.run(t.Context(), func(context.Context, netip.AddrPort) (io.ReadWriteCloser, error) { return client, nil }); fmt.Sprint(err) != want {
				t.Errorf("%.30q: got %v, want %s", response, err, want)
			}
		}
	})
}
