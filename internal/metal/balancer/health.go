package balancer

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"os"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
)

const (
	checkInterval, standbyCheckInterval = 2 * time.Second, 10 * time.Second
	checkTimeout                        = 2 * time.Second
	// maxFailures is how many checks in a row must fail before a healthy backend gets no new connections.
	maxFailures = 3
	// maxConcurrentChecks limits the sockets of one instance.
	maxConcurrentChecks = 256
	maxResponseBytes    = 16 << 10
)

// A check's errors have fixed texts, which neither vary between attempts nor quote the backend.
var (
	errUnreachable = errors.New("no response")
	errRefused     = errors.New("connection refused")
	errNotHTTP     = errors.New("no HTTP response")
	errUnchecked   = errors.New("not checked yet")
)

// check is a health check of one backend. Ports with equal checks share the result.
type check struct {
	target netip.AddrPort
	path   string
	// mayRefuse makes the check pass if the guest responds at all.
	mayRefuse bool
}

func checkOf(port metalv1.LoadBalancerPort, backend netip.Addr) check {
	if port.CheckPort == 0 {
		return check{target: netip.AddrPortFrom(backend, port.TargetPort), mayRefuse: true}
	}
	return check{target: netip.AddrPortFrom(backend, port.CheckPort), path: port.CheckPath}
}

type dialFunc func(context.Context, netip.AddrPort) (io.ReadWriteCloser, error)

func (c check) run(ctx context.Context, dial dialFunc) error {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	conn, err := dial(ctx, c.target)
	switch {
	case errors.Is(err, syscall.ECONNREFUSED) && c.mayRefuse:
		return nil
	case errors.Is(err, syscall.ECONNREFUSED):
		return errRefused
	case errors.Is(err, os.ErrNotExist):
		return errUnchecked // the namespace is being repaired
	case err != nil:
		return errUnreachable
	}
	context.AfterFunc(ctx, func() { _ = conn.Close() })
	if c.path == "" {
		return nil
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+c.target.String()+c.path, nil)
	if err != nil {
		return fmt.Errorf("invalid path: %w", err)
	}
	request.Close = true
	if request.Write(conn) != nil {
		return errNotHTTP
	}
	response, err := http.ReadResponse(bufio.NewReader(io.LimitReader(conn, maxResponseBytes)), request)
	if err != nil {
		return errNotHTTP
	}
	_ = response.Body.Close()
	if response.StatusCode < http.StatusOK || response.StatusCode >= http.StatusBadRequest {
		return fmt.Errorf("HTTP status %d", response.StatusCode)
	}
	return nil
}

// verdict is the state of a check.
type verdict struct {
	// err is nil while the backend is healthy.
	err      error
	failures int
}

// after returns the state that follows a check with the given result.
func (v verdict) after(result error) verdict {
	if result == nil {
		return verdict{}
	}
	v.failures++
	if v.err != nil || v.failures >= maxFailures {
		v.err = result
	}
	return v
}

// health has the state of each check. It is replaced, never modified.
type health map[check]verdict

func (h health) of(c check) verdict {
	v, ok := h[c]
	if !ok {
		v.err = errUnchecked
	}
	return v
}

// next runs each check of lb once, and returns the new state.
func (h health) next(ctx context.Context, lb *metalv1.LoadBalancer, dial dialFunc) health {
	checks := checksOf(lb)
	results := make([]error, len(checks))
	var group errgroup.Group
	group.SetLimit(maxConcurrentChecks)
	for i, c := range checks {
		group.Go(func() error {
			results[i] = c.run(ctx, dial)
			return nil
		})
	}
	_ = group.Wait() // the errors are in results
	next := make(health, len(checks))
	for i, c := range checks {
		next[c] = h.of(c).after(results[i])
	}
	return next
}

func checksOf(lb *metalv1.LoadBalancer) (checks []check) {
	seen := map[check]bool{}
	for _, port := range lb.Ports {
		for _, backend := range lb.Backends {
			c := checkOf(port, backend)
			if !seen[c] {
				seen[c] = true
				checks = append(checks, c)
			}
		}
	}
	return checks
}

// forwarding returns where lb sends connections, and why it leaves out the other backends.
func (h health) forwarding(lb *metalv1.LoadBalancer) (f *network.Forwarding, failed []metalv1.FailedCheck) {
	f = &network.Forwarding{Address: lb.Address, AllowedSources: lb.AllowedSources}
	for _, port := range lb.Ports {
		forwarded := network.ForwardedPort{LoadBalancerPort: port}
		for _, backend := range lb.Backends {
			v := h.of(checkOf(port, backend))
			if v.err == nil {
				forwarded.Backends = append(forwarded.Backends, backend)
				continue
			}
			failed = append(failed, metalv1.FailedCheck{Protocol: port.Protocol, Port: port.Port, Backend: backend, Message: v.err.Error()})
			if v.failures >= maxFailures && errors.Is(v.err, errUnreachable) {
				forwarded.Unreachable = append(forwarded.Unreachable, backend)
			}
		}
		if len(forwarded.Backends) == 0 {
			forwarded.Unreachable = nil // the clients have nowhere else to go, and the backend may return
		}
		f.Ports = append(f.Ports, forwarded)
	}
	return f, failed
}
