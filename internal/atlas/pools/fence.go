package pools

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/store"
)

// The exported methods in this file implement failover.Storage, which documents them.

// use calls f with the named pool, unless nothing may be changed in its cluster now.
func (c *Controller) use(ctx context.Context, pool string, f func(*openPool) error) error {
	s, err := c.open(ctx, pool)
	switch {
	case err != nil:
		return err
	case s == nil:
		return fmt.Errorf("storage pool %s does not exist", pool)
	case s.unusable() != "":
		return errors.New(s.unusable())
	}
	if err := f(s); err != nil {
		return fmt.Errorf("storage pool %s: %w", pool, err)
	}
	return nil
}

// Addresses implements failover.Storage.
func (c *Controller) Addresses(ctx context.Context, pool, host string) (addresses []netip.Addr, _ error) {
	err := c.use(ctx, pool, func(s *openPool) error {
		users, err := s.listUsers(ctx)
		if err != nil {
			return fmt.Errorf("list users: %w", err)
		}
		owners := map[netip.Addr]string{}
		for _, u := range users {
			h, _ := holderOf(u.Name)
			if h.installation == c.cfg.Installation && h.host == host {
				addresses = append(addresses, u.From)
			} else if h.host != "" && h.host != host {
				owners[u.From] = "host " + h.host
			}
		}
		var former []netip.Addr
		err = c.cfg.Store.View(ctx, func(r store.Reader) (err error) {
			former, err = s.formerAddresses(r, host)
			return errors.Join(err, s.addOtherHosts(r, host, owners))
		})
		if err != nil {
			return err
		}
		// A former address may have passed to another host, whose clients Evict reports.
		former = slices.DeleteFunc(former, func(a netip.Addr) bool { return owners[a] != "" })
		addresses = append(addresses, former...)
		addresses = distinct(addresses)
		for _, a := range addresses {
			if owner := owners[a]; owner != "" {
				return errSharedAddress(owner, a)
			}
		}
		return nil
	})
	return addresses, err
}

func errSharedAddress(owner string, a netip.Addr) error {
	return fmt.Errorf("%s also uses the host's address %s, which therefore cannot be blocked", owner, a)
}

// PrepareBlock implements failover.Storage.
func (c *Controller) PrepareBlock(ctx context.Context, pool string, addresses []netip.Addr) error {
	return c.use(ctx, pool, func(s *openPool) error {
		own := s.cluster.LocalAddress()
		if !slices.Contains(addresses, own) {
			return nil
		}
		err := errSharedAddress("the server", own)
		c.cfg.StepDown(err)
		return err
	})
}

// distinct returns the valid addresses, sorted and without duplicates. It modifies its argument.
func distinct(addresses []netip.Addr) []netip.Addr {
	slices.SortFunc(addresses, netip.Addr.Compare)
	return slices.DeleteFunc(slices.Compact(addresses), func(a netip.Addr) bool { return !a.IsValid() })
}

func (s *openPool) addOtherHosts(r store.Reader, except string, owners map[netip.Addr]string) error {
	hosts, _, err := atlas.Hosts.List(r, store.Query{})
	if err != nil {
		return fmt.Errorf("list hosts: %w", err)
	}
	for _, h := range hosts {
		if h.Name != except {
			owners[h.Status.Registration.Address] = "host " + h.Name
			owners[s.CurrentAddress(s.pool.Name, h)] = "host " + h.Name
		}
	}
	return nil
}

// RefreshAddress implements failover.Storage.
func (c *Controller) RefreshAddress(ctx context.Context, pool string, host *atlas.Host) error {
	s, err := c.open(ctx, pool)
	if s == nil {
		return err
	}
	r := &keyRun{openPool: s, host: host, client: c.cfg.Connect(host)}
	_, err = r.listKeys(ctx, monitorsOf(s.pool.Spec.Ceph)[0])
	return err
}

// CurrentAddress implements failover.Storage.
func (c *Controller) CurrentAddress(pool string, host *atlas.Host) netip.Addr {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, state := range c.states {
		if state.name == pool {
			return state.addresses[host.UID]
		}
	}
	return netip.Addr{}
}

func (s *openPool) addressBlob(host string) string {
	return fmt.Sprintf("atlas/former-storage-addresses/%s/%s", s.pool.Name, host)
}

// formerAddresses returns the addresses that [openPool.revokeUnseen] has stored for a host.
func (s *openPool) formerAddresses(r store.Reader, host string) (addresses []netip.Addr, _ error) {
	data, err := r.Blob(s.addressBlob(host))
	if errors.Is(err, store.ErrNotFound) {
		return nil, nil
	}
	if err == nil {
		err = json.Unmarshal(data, &addresses)
	}
	if err != nil {
		return nil, fmt.Errorf("read the former addresses of host %s: %w", host, err)
	}
	return addresses, nil
}

// revokeUnseen deletes a user that a host may still be using. It first stores the user's address: clients outlive
// their user, so a later failover still has to block that.
func (s *openPool) revokeUnseen(ctx context.Context, host string, u ceph.User) error {
	err := s.cfg.Store.Update(ctx, func(tx store.Tx) error {
		addresses, err := s.formerAddresses(tx, host)
		if err != nil || slices.Contains(addresses, u.From) {
			return err
		}
		data, _ := json.Marshal(append(addresses, u.From)) // plain data, always encodable
		return tx.PutBlob(s.addressBlob(host), data)
	})
	if err != nil {
		return fmt.Errorf("store the address of host %s: %w", host, err)
	}
	return s.revoke(ctx, u.Name)
}

// forgetFormerAddresses evicts what a host without a fence has left at its stored addresses, and deletes those once the
// host has no disk open from them. Call it only once the host has a key for each disk that it should have.
func (r *keyRun) forgetFormerAddresses(ctx context.Context, f *keyFacts) error {
	var addresses []netip.Addr
	isObsolete := func(view store.Reader) (_ bool, err error) {
		addresses, err = r.formerAddresses(view, r.host.Name)
		if len(addresses) == 0 {
			return false, err
		}
		fence, err := atlas.Lookup(view, atlas.Fences, r.host.Name)
		return err == nil && fence == nil, err
	}
	var obsolete bool
	err := r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		obsolete, err = isObsolete(view)
		return err
	})
	if !obsolete {
		return err
	}
	// A disk can stay open from a former address indefinitely, and the host's keys are then checked every few seconds.
	if f.usesFormerAddress() && !r.beginEviction() {
		return nil
	}
	var revoked []ceph.User
	for _, a := range addresses {
		for _, namespace := range f.wanted {
			if !f.isOpenFrom(namespace, a) {
				revoked = append(revoked, ceph.User{Namespace: namespace, From: a})
			}
		}
	}
	for batch := range slices.Chunk(revoked, keyBatch) {
		if err := errors.Join(r.evictFormerClients(ctx, f, batch)...); err != nil {
			return err
		}
	}
	if f.usesFormerAddress() {
		return nil
	}
	return r.cfg.Store.Update(ctx, func(tx store.Tx) error {
		if obsolete, err := isObsolete(tx); !obsolete {
			return err
		}
		return tx.DeleteBlob(r.addressBlob(r.host.Name))
	})
}

// beginEviction reports whether auditInterval has passed since it last returned true for the host.
func (r *keyRun) beginEviction() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Since(r.state.evictedAt[r.host.Name]) < auditInterval {
		return false
	}
	r.state.evictedAt[r.host.Name] = time.Now()
	return true
}

// Watchers implements failover.Storage.
func (c *Controller) Watchers(ctx context.Context, pool, namespace string) (addresses []netip.Addr, _ error) {
	err := c.use(ctx, pool, func(s *openPool) (err error) {
		addresses, err = s.cluster.Watchers(ctx, namespace)
		return err
	})
	return addresses, err
}

// LockHolders implements failover.Storage.
func (c *Controller) LockHolders(ctx context.Context, pool, namespace string) (addresses []netip.Addr, _ error) {
	err := c.use(ctx, pool, func(s *openPool) error {
		holders, err := s.cluster.Holders(ctx, namespace)
		for _, h := range holders {
			addresses = append(addresses, h.IP())
		}
		return err
	})
	return addresses, err
}

// Record implements failover.Storage.
func (c *Controller) Record(ctx context.Context, pool, id string) (data []byte, found bool, _ error) {
	err := c.use(ctx, pool, func(s *openPool) (err error) {
		data, err = s.cluster.GetObject(ctx, metalv1.VMNamespace(id), metalv1.RecordObject)
		return err
	})
	if errors.Is(err, ceph.ErrNotFound) {
		return nil, false, nil
	}
	return data, err == nil, err
}

// HasDisk implements failover.Storage.
func (c *Controller) HasDisk(ctx context.Context, pool, namespace string) (bool, error) {
	var images []ceph.Image
	err := c.use(ctx, pool, func(s *openPool) (err error) {
		images, err = s.cluster.List(ctx, namespace)
		return err
	})
	if err != nil && !errors.Is(err, ceph.ErrNotFound) {
		return false, err
	}
	return slices.ContainsFunc(images, func(i ceph.Image) bool {
		return strings.HasPrefix(i.Image, metalv1.DiskImagePrefix) && !i.Unreadable
	}), nil
}

// Block implements failover.Storage.
func (c *Controller) Block(ctx context.Context, pool string, a netip.Addr) error {
	return c.use(ctx, pool, func(s *openPool) error { return s.cluster.Block(ctx, a) })
}

// Unblock implements failover.Storage. It does not require the pool to be ready, because the fence itself may be
// what keeps this server from using the pool.
func (c *Controller) Unblock(ctx context.Context, pool string, a netip.Addr) error {
	s, err := c.open(ctx, pool)
	if s == nil {
		return err
	}
	if err := s.cluster.Unblock(ctx, a); err != nil {
		return fmt.Errorf("storage pool %s: %w", pool, err)
	}
	c.mu.Lock()
	s.state.blocked = slices.DeleteFunc(slices.Clone(s.state.blocked), func(blocked netip.Addr) bool { return blocked == a })
	c.mu.Unlock()
	return s.wakeAllKeys(ctx)
}

// Evict implements failover.Storage.
func (c *Controller) Evict(ctx context.Context, pool, namespace, host string, addresses []netip.Addr) (others []netip.Addr, _ error) {
	err := c.use(ctx, pool, func(s *openPool) error {
		for _, u := range s.knownUsers() {
			h, _ := holderOf(u.Name)
			if u.Namespace != namespace || h.host != host {
				continue
			}
			if !slices.Contains(addresses, u.From) {
				others = append(others, u.From)
			} else if err := s.revokeUnseen(ctx, host, u); err != nil {
				return err
			}
		}
		holders, err := s.cluster.Evict(ctx, namespace, addresses)
		if err != nil {
			return fmt.Errorf("break the locks in namespace %s: %w", namespace, err)
		}
		watchers, err := s.cluster.Watchers(ctx, namespace)
		watchers = slices.DeleteFunc(watchers, func(a netip.Addr) bool { return slices.Contains(addresses, a) })
		others = slices.Concat(others, holders, watchers)
		return err
	})
	return others, err
}

// setBlocked records the addresses that Ceph blocks, and reports whether they have changed.
func (s *openPool) setBlocked(addresses []netip.Addr) (changed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	changed = !slices.Equal(s.state.blocked, addresses)
	s.state.blocked = addresses
	return changed
}

func (s *openPool) isBlocked(a netip.Addr) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Contains(s.state.blocked, a)
}

func describeBlocked(a netip.Addr) string {
	return fmt.Sprintf(`Ceph blocks the address %s; if no host has the condition Fenced, reboot that machine and run "ceph osd blocklist range rm %s"`,
		a, netip.PrefixFrom(a, a.BitLen()))
}
