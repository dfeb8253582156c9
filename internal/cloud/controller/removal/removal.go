// Package removal takes machines out of a tenant. Package allocate chooses them, and package
// provision destroys their OpenTofu resources between [Remover.Prepare] and [Remover.Release].
//
// Inputs: a snapshot with its removal list, and the tenant's etcd membership.
//
// Outputs: etcd members removed and machines reset through the Talos API; the progress of each
// removal in the apply record; released machines; cleared finalizers. What a removal is waiting for
// is returned to the caller.
package removal

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
)

// Remover removes machines from tenants. All fields are required.
type Remover struct {
	Store   store.Store
	Access  *access.Cache
	Modules *provider.Registry
}

// Prepare marks the machines on the removal list as ready to be destroyed. A control-plane machine
// leaves etcd first, provided that the others keep quorum. Prepare returns a message for each
// removal that has to wait.
func (r *Remover) Prepare(ctx context.Context, s *cluster.Snapshot) (blockers []string, err error) {
	changed := map[string]bool{} // new value of Ready, by slot
	for _, entry := range s.Record.Removing {
		m := s.Machine(entry.Machine)
		if m == nil {
			continue
		}
		// A machine that may still be configured rejoins etcd at every boot, so check it again.
		mayRejoin := cluster.IsControlPlane(m) && s.Record.Bootstrapped && s.InState(m)
		if entry.Ready && !mayRejoin {
			continue
		}
		err := r.prepare(ctx, s, m)
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		if err != nil {
			blockers = append(blockers, fmt.Sprintf("waiting to remove %s: %v", cluster.Describe(m), err))
		}
		if ready := err == nil; ready != entry.Ready {
			changed[entry.Slot] = ready
		}
	}
	if len(changed) == 0 {
		return blockers, nil
	}
	return blockers, cluster.Update(ctx, r.Store, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		for slot, ready := range changed {
			if entry := current.Record.RemovalOf(slot); entry != nil {
				entry.Ready = ready
			}
		}
		return current.Record.Write(tx)
	})
}

// prepare returns nil once m may be destroyed.
func (r *Remover) prepare(ctx context.Context, s *cluster.Snapshot, m *cloud.Machine) error {
	peers, err := etcdPeers(s, m)
	if err != nil {
		return err
	}
	if len(peers) == 0 {
		return r.resetStray(ctx, s, m)
	}
	if err := r.setLock(ctx, s.Tenant, m, true); err != nil {
		return err
	}
	if err := r.leaveEtcd(ctx, m, peers, cluster.Disconnected(m)); err != nil {
		// Unlock, because restarting or updating a peer may be what unblocks the removal.
		return errors.Join(err, r.setLock(ctx, s.Tenant, m, false))
	}
	if s.InState(m) && !cluster.Disconnected(m) {
		// Wipe it now. If it rebooted and rejoined first, it would become a permanently dead member.
		err = r.wipe(ctx, m)
	} else {
		err = r.resetStray(ctx, s, m)
	}
	if err != nil {
		return err
	}
	return r.leaveEtcd(ctx, m, peers, true)
}

// setLock acquires or releases the tenant's disruption lock for the removal of m.
func (r *Remover) setLock(ctx context.Context, t *cloud.Tenant, m *cloud.Machine, held bool) error {
	return cluster.Update(ctx, r.Store, t, func(tx store.Tx, current *cluster.Snapshot) error {
		entry := current.Record.RemovalOf(cluster.Slot(m))
		if entry == nil || entry.Machine != m.Name {
			return errors.New("the removal was modified concurrently")
		}
		if entry.Started == held {
			return nil
		}
		if blocker := disruption.Blocker(current, m, disruption.Remove); held && blocker != "" {
			return errors.New(blocker)
		}
		entry.Started = held
		return current.Record.Write(tx)
	})
}

// etcdPeers returns the machines that keep the etcd data once m is removed. There are none for a
// worker, before bootstrap, or if the cluster ends with m. It returns an error if m holds the only
// copy and its replacement has not joined yet.
func etcdPeers(s *cluster.Snapshot, m *cloud.Machine) ([]*cloud.Machine, error) {
	if !cluster.IsControlPlane(m) || !s.Record.Bootstrapped {
		return nil, nil
	}
	others := cluster.Filter(s.ControlPlane(), func(other *cloud.Machine) bool { return other.Name != m.Name })
	peers := cluster.Filter(others, s.InState)
	if joining := cluster.Find(others, s.Retained); len(peers) == 0 && joining != nil {
		return nil, fmt.Errorf("it holds the only copy of the etcd data until %s has joined", cluster.Describe(joining))
	}
	return peers, nil
}

// leaveEtcd removes the member on m, unless the remaining members would lose quorum. Only a healthy
// member can leave by itself, so if m is offline, wiped or unhealthy, a peer removes it by its ID.
func (r *Remover) leaveEtcd(ctx context.Context, m *cloud.Machine, peers []*cloud.Machine, offline bool) error {
	if !offline {
		peers = append(slices.Clone(peers), m)
	}
	etcd := disruption.QueryEtcd(ctx, r.Access, peers)
	if blocker := etcd.QuorumBlocker(m, disruption.Remove, false); blocker != "" {
		return errors.New(blocker)
	}
	id, err := etcd.MemberOf(m)
	if err != nil || id == 0 {
		return err
	}
	if etcd.Voting(m) {
		err := r.Access.Call(ctx, m, func(c *machineapi.Client) error { return c.EtcdLeave(ctx) })
		if !errors.Is(err, machineapi.ErrUnreachable) && !errors.Is(err, machineapi.ErrUnauthorized) {
			return err
		}
	}
	// The quorum rule guarantees a healthy peer, and peers precede m.
	return r.Access.Call(ctx, etcd.Healthy()[0], func(c *machineapi.Client) error { return c.EtcdRemove(ctx, id) })
}
