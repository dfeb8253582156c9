// Package discovery finds machines that run Talos in maintenance mode in a network.
package discovery

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

const (
	// MaxAddresses of one scan: a /20.
	MaxAddresses = 1 << 12
	// maxAsked is how many addresses are asked at once, by all scans together.
	maxAsked = 256

	// knockTimeout is how long an address has to take a connection, which is nearly all that a scan waits for.
	knockTimeout = 3 * time.Second
	askTimeout   = 10 * time.Second
)

// ParseNetwork reads the network of a scan in CIDR notation, such as 10.0.0.0/24.
func ParseNetwork(text string) (netip.Prefix, error) {
	p, err := netip.ParsePrefix(text)
	switch {
	case err != nil:
		return p, errors.New("must be a network such as 10.0.0.0/24")
	case p != p.Masked():
		return p, fmt.Errorf("has bits set beyond its length: write %s", p.Masked())
	case p.Addr().Is4In6():
		return p, errors.New("is an IPv4 network written as IPv6")
	case p.Addr().IsMulticast() || p.Addr().IsUnspecified():
		return p, errors.New("is not a network of machines")
	case p.Addr().BitLen()-p.Bits() > 12:
		return p, fmt.Errorf("has more than %d addresses: scan it in parts, each at most a /%d", MaxAddresses, p.Addr().BitLen()-12)
	}
	return p, nil
}

// addresses of a network that can be a machine's: without the network's own and the broadcast address.
func addresses(p netip.Prefix) []netip.Addr {
	var list []netip.Addr
	for a := p.Addr(); p.Contains(a); a = a.Next() {
		list = append(list, a)
	}
	if p.Addr().Is4() && p.Bits() < 31 {
		list = list[1 : len(list)-1]
	}
	return list
}

// Sighting is what was found at an address.
type Sighting struct {
	Address cloud.MachineAddress
	// Machine is what a machine in maintenance mode tells of itself; nil where none answers.
	Machine *machineapi.Observation
	// Configured: a machine answers that has a configuration already, and is somebody's.
	Configured bool
}

// Scanner asks networks for machines.
type Scanner struct{ slots chan struct{} }

// NewScanner answers a scanner whose scans share its limit.
func NewScanner() *Scanner { return &Scanner{slots: make(chan struct{}, maxAsked)} }

// Scan asks every address of a network. It answers how many there are, and tells of each one on a channel that closes
// when all were asked, or ctx has ended. Whoever stops reading ends ctx.
func (s *Scanner) Scan(ctx context.Context, network netip.Prefix) (total int, sightings <-chan Sighting) {
	list := addresses(network)
	out := make(chan Sighting)
	var asking sync.WaitGroup
	asking.Go(func() {
		for _, a := range list {
			select {
			case s.slots <- struct{}{}:
			case <-ctx.Done():
				return
			}
			asking.Go(func() {
				found := look(ctx, cloud.MachineAddress{Host: a.String(), Port: cloud.DefaultTalosPort})
				<-s.slots
				select {
				case out <- found:
				case <-ctx.Done():
				}
			})
		}
	})
	go func() {
		asking.Wait()
		close(out)
	}()
	return len(list), out
}

func look(ctx context.Context, a cloud.MachineAddress) Sighting {
	found := Sighting{Address: a}
	conn, err := (&net.Dialer{Timeout: knockTimeout}).DialContext(ctx, "tcp", a.String())
	if err != nil {
		return found
	}
	_ = conn.Close()
	client, err := machineapi.TCP().DialMaintenance(a.String())
	if err != nil {
		return found
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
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
