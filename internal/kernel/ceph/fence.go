package ceph

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
)

// blockSeconds is ten years. Ceph cannot block a client permanently, and its default of an hour would let a machine
// that was frozen for longer write again.
const blockSeconds = "315360000"

func singleAddress(a netip.Addr) string { return netip.PrefixFrom(a, a.BitLen()).String() }

// Block makes the OSDs refuse all clients at an address, in every pool of the cluster, until [Client.Unblock] is
// called. OSDs and monitors at that address keep working. It returns nil only once the monitors list the address.
func (c Client) Block(ctx context.Context, a netip.Addr) error {
	if err := c.ceph(ctx, nil, "osd", "blocklist", "range", "add", singleAddress(a), blockSeconds); err != nil {
		return err
	}
	state, err := c.State(ctx)
	if err == nil && !slices.Contains(state.Blocked, a) {
		return fmt.Errorf("the monitors have accepted %s, but do not list it as blocked", a)
	}
	return err
}

// Unblock undoes [Client.Block], and succeeds if the address is not blocked. The pending writes of any client that is
// still alive can then land, unless [Client.Evict] has blocked that client.
func (c Client) Unblock(ctx context.Context, a netip.Addr) error {
	return c.ceph(ctx, nil, "osd", "blocklist", "range", "rm", singleAddress(a))
}

// blockedAddresses returns the single addresses among the ranges of an OSD map, which have the form cidr:IP:0/BITS.
func blockedAddresses(ranges map[string]string) (addresses []netip.Addr) {
	for entry := range ranges {
		a := Lock{Address: strings.TrimPrefix(entry, "cidr:")}.IP()
		if a.IsValid() && strings.HasSuffix(entry, fmt.Sprintf("/%d", a.BitLen())) {
			addresses = append(addresses, a)
		}
	}
	slices.SortFunc(addresses, netip.Addr.Compare)
	return addresses
}

// Watchers returns the addresses of the clients that have an image of the namespace open. A client that has gone
// silent is listed for another 30 seconds.
func (c Client) Watchers(ctx context.Context, namespace string) (addresses []netip.Addr, _ error) {
	err := c.forEachImage(ctx, namespace, func(r Ref) error {
		found, err := c.watchersOf(ctx, r)
		addresses = append(addresses, found...)
		return err
	})
	return addresses, err
}

func (c Client) watchersOf(ctx context.Context, r Ref) (addresses []netip.Addr, _ error) {
	var status struct {
		Watchers []struct {
			Address string `json:"address"`
		} `json:"watchers"`
	}
	err := c.rbd(ctx, &status, "status", c.Spec(r))
	for _, w := range status.Watchers {
		addresses = append(addresses, Lock{Address: w.Address}.IP())
	}
	return addresses, err
}

// Evict breaks the locks that clients at the given addresses hold in a namespace, and blocks those clients even
// after [Client.Unblock]. It returns the addresses of the holders of all other locks.
func (c Client) Evict(ctx context.Context, namespace string, addresses []netip.Addr) (others []netip.Addr, _ error) {
	err := c.forEachImage(ctx, namespace, func(r Ref) error {
		locks, err := c.Locks(ctx, r)
		for _, l := range locks {
			if slices.Contains(addresses, l.IP()) {
				err = errors.Join(err, c.EvictHolder(ctx, Holder{Image: r, Lock: l}))
			} else {
				others = append(others, l.IP())
			}
		}
		return err
	})
	return others, err
}

// Holder is the client that has the lock of an image.
type Holder struct {
	Image Ref
	Lock
}

// Holders returns the clients that have a lock in a namespace.
func (c Client) Holders(ctx context.Context, namespace string) (holders []Holder, _ error) {
	err := c.forEachImage(ctx, namespace, func(r Ref) error {
		locks, err := c.Locks(ctx, r)
		for _, l := range locks {
			holders = append(holders, Holder{Image: r, Lock: l})
		}
		return err
	})
	return holders, err
}

// EvictHolder blocks one client for good, and then breaks its lock. It does not affect other clients at the same
// address, and does nothing if the client no longer has the lock.
func (c Client) EvictHolder(ctx context.Context, h Holder) error {
	return c.BreakLock(ctx, h.Image, h.Lock, "--rbd-blocklist-expire-seconds="+blockSeconds)
}

// forEachImage calls f with each image of a namespace, and ignores those that are deleted meanwhile.
func (c Client) forEachImage(ctx context.Context, namespace string, f func(Ref) error) error {
	names, err := c.imageNames(ctx, namespace)
	if err != nil {
		return ignore(err, ErrNotFound)
	}
	for _, name := range names {
		if err := ignore(f(Ref{Namespace: namespace, Image: name}), ErrNotFound); err != nil {
			return err
		}
	}
	return nil
}

// LocalAddress returns the address from which this machine reaches the cluster, or the zero value.
func (c Client) LocalAddress() netip.Addr { return SourceAddress(c.Monitors[0]) }
