package check

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client"
)

const errNoPeer = skipError("needs a working guest on a second host")

func (s *step) checkNetwork(ctx context.Context, p pair) (string, error) {
	if p.peer == nil {
		return "", errNoPeer
	}
	o, err := s.ask(ctx, p.guest, "packets to return from the guest on "+p.peer.host, "packets", p.peer.meshAddress, echoPort)
	switch {
	case err != nil:
		return "", err
	case o.Largest == 0:
		return "", fmt.Errorf("no packets return from the guest on %s; allow the UDP port of the mesh between the hosts, in both directions", p.peer.host)
	case o.Largest < o.MTU:
		return "", fmt.Errorf("MTU black hole: packets of %d bytes return from the guest on %s, but larger ones up to the MTU of %d are lost; "+
			"give the hosts' uplinks an MTU that every switch and router between them carries", o.Largest, p.peer.host, o.MTU)
	}
	if _, err := s.ask(ctx, p.guest, "a TCP transfer to the guest on "+p.peer.host, "transfer", p.peer.meshAddress, echoPort); err != nil {
		return "", err
	}
	return fmt.Sprintf("full-size packets (%d bytes) and TCP reach the guest on %s", o.MTU, p.peer.host), nil
}

func (s *step) checkDNS(ctx context.Context, p pair) (string, error) {
	target := cmp.Or(p.peer, p.guest)
	name := target.vm + "." + metalv1.VMDomain
	o, err := s.ask(ctx, p.guest, "the guest to resolve "+name, "resolve", name)
	if err != nil {
		return "", err
	}
	if o.Address != target.meshAddress {
		return "", fmt.Errorf("the guest resolves %s to %s instead of %s", name, o.Address, target.meshAddress)
	}
	return "the guest resolves the name of the VM on " + target.host, nil
}

func (s *step) checkOutbound(ctx context.Context, p pair) (string, error) {
	if s.Outbound == "" {
		return "", skipError("needs --outbound URL")
	}
	o, err := s.ask(ctx, p.guest, "the guest to fetch the URL", "fetch", s.Outbound)
	if err != nil {
		return "", err
	}
	return fmt.Sprintf("the guest fetched the URL, with HTTP status %d", o.Status), nil
}

// checkAddress lends the guest an address of the default pool, and connects to it over the LAN.
func (s *step) checkAddress(ctx context.Context, p pair) (detail string, err error) {
	pool, err := s.pool()
	if err != nil {
		return "", err
	}
	pool.loans <- struct{}{}
	defer func() { <-pool.loans }()
	defer func() {
		if ctx.Err() != nil {
			return // the cleanup frees the address
		}
		releaseErr := s.setPool(ctx, p.guest, atlasv1.NoAddressPool, "the release of the address")
		err = cmp.Or(err, releaseErr)
	}()
	if err := s.setPool(ctx, p.guest, pool.name, "an address of pool "+pool.name); err != nil {
		return "", err
	}
	vm, err := s.vmOf(ctx, p.guest)
	if err != nil {
		return "", err
	}
	address := vm.Status.PublicIPv4.String()
	origin := "this machine"
	if p.peer == nil {
		err = s.echoFromHere(ctx, address)
	} else {
		origin = "the guest on " + p.peer.host
		_, err = s.ask(ctx, p.peer, origin+" to reach "+address, "transfer", address, echoPort)
	}
	if err != nil {
		return "", fmt.Errorf("%w; check that pool %s is in the hosts' LAN, and that switches allow several addresses on a port", err, pool.name)
	}
	return fmt.Sprintf("%s reaches %s of pool %s", origin, address, pool.name), nil
}

// addressPool is the pool from which guests borrow addresses.
type addressPool struct {
	name string
	// loans is a semaphore that leaves half of the free addresses to other VMs.
	loans chan struct{}
}

func (r *run) defaultPool(ctx context.Context) (*addressPool, error) {
	list, err := client.AddressPools(r.client).List(ctx, client.ListOptions{})
	if err != nil {
		return nil, fmt.Errorf("list address pools: %w", err)
	}
	i := slices.IndexFunc(list.Items, func(p atlasv1.AddressPool) bool { return p.Spec.Default || len(list.Items) == 1 })
	if i < 0 {
		return nil, skipError("there is no default address pool")
	}
	pool := list.Items[i]
	free := pool.Status.Total - pool.Status.Allocated
	if free <= 0 {
		return nil, skipf("address pool %s is full", pool.Metadata.Name)
	}
	return &addressPool{name: pool.Metadata.Name, loans: make(chan struct{}, max(free/2, 1))}, nil
}

func (s *step) setPool(ctx context.Context, g *guest, pool, what string) error {
	return s.patchVM(ctx, g, map[string]any{"network": atlasv1.RoutedNetwork{AddressPool: pool}}, what)
}

// echoFromHere exchanges a message with the echo server at address.
func (s *step) echoFromHere(ctx context.Context, address string) error {
	const patience = 30 * time.Second
	s.notef("%s: waiting for this machine to reach %s", s.title, address)
	dialer := net.Dialer{Timeout: patience}
	conn, err := dialer.DialContext(ctx, "tcp", net.JoinHostPort(address, echoPort))
	if err != nil {
		return fmt.Errorf("connect from this machine, which needs a route to the hosts' LAN: %w", err)
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(patience)) // fails only if conn is closed
	if _, err := io.WriteString(conn, s.id); err != nil {
		return fmt.Errorf("send to %s: %w", address, err)
	}
	reply := make([]byte, len(s.id))
	if _, err := io.ReadFull(conn, reply); err != nil {
		return fmt.Errorf("receive from %s: %w", address, err)
	}
	if string(reply) != s.id {
		return fmt.Errorf("something other than the guest responds at %s", address)
	}
	return nil
}
