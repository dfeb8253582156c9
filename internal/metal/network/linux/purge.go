package linux

import (
	"maps"
	"net/netip"
	"sync"

	"freehold.dev/freehold/internal/metal/network"
)

// purgeQueue holds the addresses of removed VMs until their conntrack entries are deleted. The entries
// could otherwise remain for days, and count against the next VM with the slot or address. Remove does
// not delete them itself, because that can take seconds and a cold migration's downtime includes it.
type purgeQueue struct {
	// purging serializes purgeFlows. It is acquired before mu.
	purging sync.Mutex

	mu        sync.Mutex
	addresses addressOwners
}

func (q *purgeQueue) add(slot int, owners addressOwners) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.addresses == nil {
		q.addresses = addressOwners{}
	}
	for address, owner := range owners {
		if owner == slot {
			q.addresses[address] = slot
		}
	}
}

func (q *purgeQueue) pending() addressOwners {
	q.mu.Lock()
	defer q.mu.Unlock()
	return maps.Clone(q.addresses)
}

func (q *purgeQueue) forget(done addressOwners) {
	q.mu.Lock()
	defer q.mu.Unlock()
	maps.DeleteFunc(q.addresses, func(address netip.Addr, slot int) bool { return done[address] == slot })
}

// overlaps reports whether want reuses a slot or address whose entries have yet to be deleted.
func (q *purgeQueue) overlaps(want network.Attachment) bool {
	for address, slot := range q.pending() {
		if slot == want.Slot || hasAddress(want.Spec, address) {
			return true
		}
	}
	return false
}

// purgeFlows deletes the conntrack entries of removed VMs. It logs a failure and does not retry.
func (n *Network) purgeFlows() {
	n.removed.purging.Lock()
	defer n.removed.purging.Unlock()
	removed := n.removed.pending()
	if len(removed) == 0 {
		return
	}
	if err := n.deleteFlowsOf(removed); err != nil {
		n.Log.Warn("failed to delete the conntrack entries of removed VMs", "error", err)
	}
	n.removed.forget(removed)
}

// deleteFlowsOf deletes the entries of the removed addresses, except those charged to a current VM.
func (n *Network) deleteFlowsOf(removed addressOwners) error {
	const removedSlot = -1
	owners, err := n.shared.addressOwners()
	if err != nil {
		return err
	}
	for address := range removed {
		if _, taken := owners[address]; !taken {
			owners[address] = removedSlot
		}
	}
	return n.host.deleteFlows(0, owners.matchSlot(removedSlot))
}
