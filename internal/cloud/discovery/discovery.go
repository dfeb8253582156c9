// Package discovery scans networks for Talos machines in maintenance mode.
package discovery

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

const (
	// MaxAddresses is the size of the largest network that can be scanned: an IPv4 /20.
	MaxAddresses = 1 << 12
	// maxConcurrent limits concurrent probes across all scans.
	maxConcurrent = 256

	// dialTimeout dominates the duration of a scan, because most addresses never respond.
	dialTimeout    = 3 * time.Second
	observeTimeout = 10 * time.Second
)

// ParseNetwork parses a CIDR prefix and checks that it can be scanned.
func ParseNetwork(text string) (netip.Prefix, error) {
	const maxHostBits = 12 // log2(MaxAddresses)
	p, err := netip.ParsePrefix(text)
	switch {
	case err != nil:
		return p, errors.New("must be a network such as 10.0.0.0/24")
	case p != p.Masked():
		return p, fmt.Errorf("has host bits set: write %s", p.Masked())
	case p.Addr().Is4In6():
		return p, errors.New("is an IPv4 network written as IPv6")
	case p.Addr().IsMulticast() || p.Addr().IsUnspecified():
		return p, errors.New("must be a unicast network")
	case p.Addr().BitLen()-p.Bits() > maxHostBits:
		return p, fmt.Errorf("has more than %d addresses: scan it in parts, each at most a /%d", MaxAddresses, p.Addr().BitLen()-maxHostBits)
	}
	return p, nil
}

// addresses returns the host addresses of p, excluding the IPv4 network and broadcast addresses.
func addresses(p netip.Prefix) []netip.Addr {
	var list []netip.Addr
	for a := p.Addr(); p.Contains(a); a = a.Next() {
		list = append(list, a)
	}
	if p.Addr().Is4() && p.Bits() < 31 { // A /31 or /32 has only host addresses.
		list = list[1 : len(list)-1]
	}
	return list
}

// Result is the outcome of probing one address.
type Result struct {
	Address cloudv1.MachineAddress
	// Machine describes the machine at Address if it is in maintenance mode, and is nil otherwise.
	Machine *machineapi.Observation
	// Configured reports whether the machine at Address already belongs to a cluster.
	Configured bool
}

// Scanner scans networks. Its scans share one concurrency limit.
type Scanner struct{ slots chan struct{} }

// NewScanner returns a Scanner.
func NewScanner() *Scanner { return &Scanner{slots: make(chan struct{}, maxConcurrent)} }

// Scan probes every host address of network. It returns their number, and a channel that delivers
// one result for each and is then closed. A caller that stops reading must cancel ctx.
func (s *Scanner) Scan(ctx context.Context, network netip.Prefix) (total int, results <-chan Result) {
	list := addresses(network)
	out := make(chan Result)
	var wg sync.WaitGroup
	wg.Go(func() {
		for _, a := range list {
			select {
			case s.slots <- struct{}{}:
			case <-ctx.Done():
				return
			}
			wg.Go(func() {
				found := probe(ctx, cloudv1.MachineAddress{Host: a.String(), Port: cloudv1.DefaultTalosPort})
				<-s.slots
				select {
				case out <- found:
				case <-ctx.Done():
				}
			})
		}
	})
	go func() {
		wg.Wait()
		close(out)
	}()
	return len(list), out
}

func probe(ctx context.Context, a cloudv1.MachineAddress) Result {
	found := Result{Address: a}
	conn, err := (&net.Dialer{Timeout: dialTimeout}).DialContext(ctx, "tcp", a.String())
	if err != nil {
		return found
	}
	_ = conn.Close()
	client, err := machineapi.TCP().DialMaintenance(a.String())
	if err != nil {
		return found
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, observeTimeout)
	defer cancel()
	o, err := client.Observe(ctx)
	switch {
	case errors.Is(err, machineapi.ErrUnauthorized):
		found.Configured = true
	case err == nil && o.Maintenance:
		found.Machine = &o
	}
	return found
}
