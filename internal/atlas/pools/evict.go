package pools

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"freehold.dev/freehold/internal/kernel/ceph"
)

// evictFormerClients breaks the locks that a host has left as the given users, and returns the result for each. A host
// does that itself at its present address, but its keys do not let it blocklist a client at any other.
func (r *keyRun) evictFormerClients(ctx context.Context, f *keyFacts, users []ceph.User) []error {
	errs := make([]error, len(users))
	var evictions sync.WaitGroup
	for i, u := range users {
		// An erasure needs no lock, and must get past this point even if the pool is full or the disk is damaged.
		if u.From == f.has.Address || r.isErasing(u.Namespace) {
			continue
		}
		evictions.Go(func() {
			if err := r.evictClientsOf(ctx, f, u); err != nil {
				errs[i] = fmt.Errorf("unlock namespace %s from the host's former address %s: %w", u.Namespace, u.From, err)
			}
		})
	}
	evictions.Wait()
	return errs
}

// evictClientsOf evicts the holders of locks in the namespace of u at the address of u. That address may have passed to
// another host, so it blocks only single clients, and only if no other host can use the namespace from there.
func (r *keyRun) evictClientsOf(ctx context.Context, f *keyFacts, u ceph.User) error {
	if r.info.Full {
		return ceph.ErrFull // the commands would time out
	}
	holders, err := r.cluster.Holders(ctx, u.Namespace)
	if err != nil {
		return fmt.Errorf("list the locks: %w", err)
	}
	holders = slices.DeleteFunc(holders, func(h ceph.Holder) bool { return h.IP() != u.From })
	if len(holders) == 0 {
		return nil
	}
	// List the users after the locks, so that the list has the user of any holder that has only just got its key.
	users, err := r.cluster.Users(ctx)
	if err != nil {
		return fmt.Errorf("list users: %w", err)
	}
	rival := slices.IndexFunc(users, func(other ceph.User) bool {
		h, _ := holderOf(other.Name)
		isOwn := other.Name == u.Name || (h.installation == f.installation && h.host == f.host)
		return !isOwn && other.Namespace == u.Namespace && other.From == u.From
	})
	if rival >= 0 && slices.Contains(f.wanted, u.Namespace) {
		return fmt.Errorf("the lock may belong to the Ceph user %s", users[rival].Name)
	}
	if rival >= 0 {
		return nil // the disk has left this host, and the other one can break a lock at that address
	}
	for _, h := range holders {
		if err := r.cluster.EvictHolder(ctx, h); err != nil {
			return fmt.Errorf("evict %s: %w", h.Address, err)
		}
	}
	return nil
}
