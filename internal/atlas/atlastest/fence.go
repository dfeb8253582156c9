package atlastest

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"freehold.dev/freehold/internal/kernel/ceph"
)

// watchTimeout is how long Ceph lists a client that has gone silent.
const watchTimeout = 30 * time.Second

// Blocked returns the sorted addresses that Ceph blocks.
func (r *Region) Blocked() []netip.Addr {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.ceph.blockedAddresses()
}

func (c *cephCluster) blockedAddresses() []netip.Addr {
	return slices.SortedFunc(maps.Keys(c.blocked), netip.Addr.Compare)
}

// SetServerAddress sets the address from which the server reaches Ceph.
func (r *Region) SetServerAddress(a netip.Addr) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.ceph.server = a
}

// LocalAddress simulates [ceph.Client.LocalAddress].
func (c *CephClient) LocalAddress() netip.Addr {
	c.region.mu.Lock()
	defer c.region.mu.Unlock()
	return c.region.ceph.server
}

// Block simulates [ceph.Client.Block].
func (c *CephClient) Block(ctx context.Context, a netip.Addr) error {
	return c.run(ctx, readMonitors, func(cluster *cephCluster) error {
		if cluster.faults.IgnoreBlocks {
			return fmt.Errorf("the monitors have accepted %s, but do not list it as blocked", a)
		}
		cluster.blocked[a] = true
		return nil
	})
}

// Unblock simulates [ceph.Client.Unblock].
func (c *CephClient) Unblock(ctx context.Context, a netip.Addr) error {
	return c.run(ctx, readMonitors, func(cluster *cephCluster) error {
		delete(cluster.blocked, a)
		return nil
	})
}

// Watchers simulates [ceph.Client.Watchers].
func (c *CephClient) Watchers(ctx context.Context, namespace string) (addresses []netip.Addr, err error) {
	err = c.run(ctx, useNamespace, func(cluster *cephCluster) error {
		for _, s := range cluster.watchers {
			if s.path == c.path(namespace) {
				addresses = append(addresses, s.address)
			}
		}
		return nil
	})
	return addresses, err
}

// Evict simulates [ceph.Client.Evict].
func (c *CephClient) Evict(ctx context.Context, namespace string, addresses []netip.Addr) (others []netip.Addr, err error) {
	err = c.run(ctx, useNamespace, func(cluster *cephCluster) error {
		disk := cluster.disk(c.path(namespace))
		switch holder := disk.holder; {
		case holder == nil:
		case slices.Contains(addresses, holder.address):
			holder.evicted = true
			disk.holder = nil
		default:
			others = append(others, holder.address)
		}
		return nil
	})
	return others, err
}

// Holders simulates [ceph.Client.Holders].
func (c *CephClient) Holders(ctx context.Context, namespace string) (holders []ceph.Holder, err error) {
	err = c.run(ctx, useNamespace, func(cluster *cephCluster) error {
		if s := cluster.disk(c.path(namespace)).holder; s != nil {
			holders = append(holders, ceph.Holder{Image: ceph.Ref{Namespace: namespace}, Lock: s.lock()})
		}
		return nil
	})
	return holders, err
}

func (s *session) lock() ceph.Lock {
	return ceph.Lock{Locker: fmt.Sprintf("client.%p", s), Address: netip.AddrPortFrom(s.address, 0).String() + "/1000"}
}

// EvictHolder simulates [ceph.Client.EvictHolder]. It fails the test if the holder is a working daemon at the present
// address of its host.
func (c *CephClient) EvictHolder(ctx context.Context, h ceph.Holder) error {
	return c.run(ctx, useNamespace, func(cluster *cephCluster) error {
		disk := cluster.disk(c.path(h.Image.Namespace))
		s := disk.holder
		if s == nil || s.lock() != h.Lock {
			return nil
		}
		isCurrent := s.host.sessions[s.key] == s && s.address == s.host.storageAddress
		if isCurrent && s.host.isServed(s) {
			c.region.t.Errorf("the server has evicted the working daemon of host %s from %s", s.host.Name, s.path)
		}
		s.evicted = true
		disk.holder = nil
		return nil
	})
}

// GetObject simulates [ceph.Client.GetObject] for the record of a VM.
func (c *CephClient) GetObject(ctx context.Context, namespace, _ string) (data []byte, err error) {
	err = c.run(ctx, readOSDs, func(cluster *cephCluster) (err error) {
		saved := cluster.records[c.path(namespace)]
		if saved == nil {
			return ceph.ErrNotFound
		}
		data, err = saved.encode()
		return err
	})
	return data, err
}

// RemoveObject simulates [ceph.Client.RemoveObject] for the record of a VM.
func (c *CephClient) RemoveObject(ctx context.Context, namespace, _ string) error {
	return c.run(ctx, readOSDs, func(cluster *cephCluster) error {
		delete(cluster.records, c.path(namespace))
		return nil
	})
}
