// Package removal takes machines out of a tenant. Package allocate chooses them, and package
// provision destroys their OpenTofu resources between [Remover.Prepare] and [Remover.Release].
//
// Inputs: a snapshot with its removal list, and the tenant's etcd membership.
//
// Outputs: etcd members removed and machines reset through the Talos API; deleted Kubernetes Nodes;
// the removals record; released machines; abandoned VMs; cleared finalizers. What a
// removal is waiting for is returned to the caller.
package removal

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/controller/healthcheck"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/store"
)

// Remover removes machines from tenants. All fields except Region and CheckProtection are required.
// Region requires CheckProtection.
type Remover struct {
	Store   store.Store
	Access  *access.Cache
	Modules *provider.Registry
	Logger  *slog.Logger
	Timing  cluster.Timing
	Region  cluster.Region
	// CheckProtection returns an error if a consequence would destroy a protected object.
	CheckProtection func(store.Reader, meta.Consequence) error
}

// maxConcurrent limits how many removals of a tenant are prepared at once.
const maxConcurrent = 64

// Prepare drains the machines on the removal list, takes them out of etcd, resets them, deletes
// their Nodes and marks them as destroyable. It returns a blocker for each removal that has to wait.
func (r *Remover) Prepare(ctx context.Context, s *cluster.Snapshot) (blockers Blockers, err error) {
	entries := s.Removals.Entries
	waits := make([]error, len(entries))
	stale := make([]string, len(entries)) // Nodes that could not be deleted
	var g errgroup.Group
	g.SetLimit(maxConcurrent)
	for i, entry := range entries {
		g.Go(panics.Guard(func() error {
			waits[i] = r.prepare(ctx, s, entry)
			justPrepared := waits[i] == nil && !entry.Destroyable
			if justPrepared && !r.deleteNode(ctx, s, entry.Node) {
				stale[i] = entry.Node
			}
			return nil
		}))
	}
	panics.Resume(g.Wait())
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	changed := map[string]bool{} // new value of Destroyable, by slot
	for i, entry := range entries {
		if waits[i] != nil {
			blockers = append(blockers, newBlocker(s.Machine(entry.Machine), waits[i]))
		}
		if ready := waits[i] == nil; ready != entry.Destroyable {
			changed[entry.Slot] = ready
		}
	}
	if len(changed) == 0 {
		return blockers, nil
	}
	return blockers, cluster.Update(ctx, r.Store, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		current.Removals.StaleNodes = append(current.Removals.StaleNodes, without(stale, "")...)
		for slot, ready := range changed {
			if entry := current.Removals.Of(slot); entry != nil {
				entry.Destroyable = ready
			}
		}
		return save(tx, current)
	})
}

// prepare returns nil once the resources of the entry's slot may be destroyed.
func (r *Remover) prepare(ctx context.Context, s *cluster.Snapshot, entry cluster.Removal) error {
	m := s.Machine(entry.Machine)
	if m == nil {
		return nil // Its finalizer was removed by hand.
	}
	// Check a provider's instance again for as long as it exists, even if it is already destroyable:
	// it reads its configuration at every boot, and then rejoins etcd.
	if mayRejoin := cluster.Provisioned(m) && s.InState(m); entry.Destroyable && !mayRejoin {
		return nil
	}
	if err := r.awaitUnprotected(ctx, entry, m); err != nil {
		return err
	}
	peers, err := etcdPeers(s, m)
	if err == nil && !entry.Committed {
		err = r.checkEndpointSurvives(ctx, s, m, peers)
	}
	if err == nil && !clusterEnds(s) {
		err = healthcheck.Checker{Store: r.Store, Access: r.Access, Timing: r.Timing}.Await(ctx, s, m)
	}
	if err == nil {
		err = r.drain(ctx, s, entry, m, peers)
	}
	if err == nil {
		err = checkLimit(s, entry)
	}
	switch {
	case err != nil:
		return err
	case len(peers) > 0:
		return r.prepareMember(ctx, s, entry, m, peers)
	case cluster.Provisioned(m) && !entry.Committed:
		// The other removals were checked against the same snapshot, so only this enforces the limit.
		return r.update(ctx, s.Tenant, m, commit)
	case cluster.Provisioned(m) || !needsReset(s, m):
		return nil
	case cluster.Disconnected(m):
		return r.unreachable(m, entry)
	case s.Tenant.Deleting() && cluster.IsControlPlane(m) && !m.Status.Maintenance && slices.ContainsFunc(s.Machines, needsTrustd(s)):
		return errWorkersFirst
	case cluster.IsControlPlane(m) && etcdIsForming(s):
		return errors.New("etcd is being bootstrapped, and the machine may be joining it; see the Joining condition")
	case !entry.Committed:
		if err := r.update(ctx, s.Tenant, m, commit); err != nil {
			return err
		}
	}
	return r.reset(ctx, m, false)
}

// prepareMember takes a control-plane machine out of etcd, provided that its peers keep quorum, and
// then wipes it, so that it cannot rejoin.
func (r *Remover) prepareMember(ctx context.Context, s *cluster.Snapshot, entry cluster.Removal, m *cloud.Machine, peers []*cloud.Machine) error {
	offline := cluster.Disconnected(m) || cluster.Forced(m)
	wipe := needsReset(s, m) && (!offline || !cluster.Provisioned(m))
	// If the node group's addresses were edited, the machine may still be running at its new one.
	mayHaveMoved := offline && entry.Reason == cluster.RemovalAddressChanged && !entry.Committed && s.InState(m)
	if wipe && (s.Departed(m) || mayHaveMoved) {
		return r.unreachable(m, entry)
	}
	leave := func(offline bool) error {
		queried := peers
		if !offline {
			queried = append(slices.Clone(peers), m)
		}
		if err := r.removeMember(ctx, s.Tenant, m, queried); err != nil && !clusterEnds(s) {
			return err
		}
		return r.update(ctx, s.Tenant, m, commit)
	}
	if err := r.update(ctx, s.Tenant, m, lock); err != nil {
		return err
	}
	if err := leave(offline); err != nil {
		// Unlock, because restarting, updating or removing a peer may be what unblocks the removal.
		return errors.Join(err, r.update(ctx, s.Tenant, m, func(_ *cluster.Snapshot, e *cluster.Removal) error {
			e.HoldsLock = false
			return nil
		}))
	}
	// A machine that disconnected during its removal is probably rebooting after the reset.
	dead := wipe && offline && (!entry.Committed || time.Since(*m.Status.DisconnectedAt) >= r.Timing.UnreachableAfter)
	err := r.update(ctx, s.Tenant, m, func(_ *cluster.Snapshot, e *cluster.Removal) error {
		e.HoldsLock = !dead
		e.LeftEtcd = true
		return nil
	})
	switch {
	case err != nil || !wipe:
		return err
	case offline:
		return r.unreachable(m, entry)
	case cluster.Provisioned(m):
		err = r.wipeAndHalt(ctx, m)
	default:
		// If the machine has rejoined in the meantime, a graceful reset leaves etcd again or fails.
		// On an unhealthy machine it would always fail.
		err = r.reset(ctx, m, m.Status.Ready && !clusterEnds(s))
	}
	if err != nil {
		return err
	}
	// Remove the member again, in case m rejoined etcd before it was wiped. Only its peers can respond
	// now.
	return leave(true)
}

// removeMember takes m out of etcd if the queried machines show that quorum is kept. It commits the
// removal first. Otherwise the removal could be canceled after a server crash, and m would stay out of
// etcd, because a running machine does not rejoin by itself.
func (r *Remover) removeMember(ctx context.Context, t *cloud.Tenant, m *cloud.Machine, queried []*cloud.Machine) error {
	etcd := disruption.QueryEtcd(ctx, r.Access, queried)
	if blocker := etcd.QuorumBlocker(m, disruption.Remove, false); blocker != "" {
		return errors.New(blocker)
	}
	if err := r.update(ctx, t, m, commit); err != nil {
		return fmt.Errorf("commit the removal: %w", err)
	}
	return etcd.RemoveMember(ctx, r.Access, m)
}

// etcdIsForming reports whether etcd may have members that have not been observed yet. Wiping one of
// them without removing it could cost the new cluster its quorum for good.
func etcdIsForming(s *cluster.Snapshot) bool {
	if s.Bootstrap.Done || cloud.DiscardsEtcd(s.Restore) {
		return false
	}
	first := s.At(s.Bootstrap.Slot)
	return first != nil && s.Retained(first) && first.Status.Connected && first.Status.Role == cloudv1.RoleControlPlane
}

// discarded reports whether a restore allows m to be removed without the quorum rule. While the
// restore is still preparing, it can be canceled with all data intact. In that phase, only a machine
// whose data is already lost is exempt.
func discarded(s *cluster.Snapshot, m *cloud.Machine) bool {
	return cloud.DiscardsEtcd(s.Restore) && (s.Restore.Status.Phase != cloudv1.RestorePreparing || cluster.Forced(m) || m.Status.Maintenance)
}

// clusterEnds reports whether the entire control plane is being deleted, so quorum is of no use.
func clusterEnds(s *cluster.Snapshot) bool {
	return !slices.ContainsFunc(s.Groups, func(g *cloud.NodeGroup) bool {
		return cloud.GroupRole(g) == cloudv1.RoleControlPlane && !g.Deleting()
	})
}

// update changes the removal of m in a transaction. If the changed removal is committed, it also sets
// the stage of m to removing.
func (r *Remover) update(ctx context.Context, t *cloud.Tenant, m *cloud.Machine, change func(*cluster.Snapshot, *cluster.Removal) error) error {
	return cluster.Update(ctx, r.Store, t, func(tx store.Tx, current *cluster.Snapshot) error {
		entry := current.Removals.Of(cluster.Slot(m))
		fresh := current.Machine(m.Name)
		if entry == nil || entry.Machine != m.Name || fresh == nil {
			return errors.New("the removal was modified concurrently")
		}
		before := *entry
		if err := change(current, entry); err != nil || *entry == before {
			return err
		}
		if entry.Committed && !before.Committed {
			if err := r.checkProtection(tx, fresh); err != nil {
				return err
			}
		}
		if entry.Committed {
			if err := markRemoving(tx, fresh); err != nil {
				return err
			}
		}
		return save(tx, current)
	})
}

// lock acquires the tenant's disruption lock.
func lock(s *cluster.Snapshot, entry *cluster.Removal) error {
	if blocker := disruption.Blocker(s, s.Machine(entry.Machine), disruption.Remove); blocker != "" && !entry.HoldsLock {
		return errors.New(blocker)
	}
	if err := checkLimit(s, *entry); err != nil {
		return err
	}
	entry.HoldsLock = true
	return nil
}

// commit records that the removal can no longer be canceled.
func commit(s *cluster.Snapshot, entry *cluster.Removal) error {
	if s.Paused() && !entry.Committed {
		return cluster.ErrPaused
	}
	if err := checkLimit(s, *entry); err != nil {
		return err
	}
	entry.Committed = true
	return nil
}

// checkLimit returns an error if maxUnavailable keeps a removal from beginning.
func checkLimit(s *cluster.Snapshot, entry cluster.Removal) error {
	if entry.InProgress() || clusterEnds(s) {
		return nil
	}
	return s.CheckLimit(s.Machine(entry.Machine))
}

// etcdPeers returns the machines that keep the etcd data once m is removed. There are none for a
// worker, before bootstrap, or if the cluster ends with m. It returns an error if m holds the only
// copy and its replacement has not joined yet.
func etcdPeers(s *cluster.Snapshot, m *cloud.Machine) ([]*cloud.Machine, error) {
	if !cluster.IsControlPlane(m) || !s.Bootstrap.Done || discarded(s, m) || s.Tenant.Deleting() {
		return nil, nil
	}
	others := cluster.Filter(s.ControlPlane(), func(other *cloud.Machine) bool { return other.Name != m.Name && !s.Departed(other) })
	peers := cluster.Filter(others, s.InState)
	if joining := cluster.Find(others, s.Retained); len(peers) == 0 && joining != nil {
		return nil, fmt.Errorf("it holds the only copy of the etcd data until %s has joined", cluster.Describe(joining))
	}
	if len(peers) == 0 && s.Configured(m) && !cluster.Forced(m) && s.Desired(cloudv1.RoleControlPlane) > 0 {
		return nil, errors.New("it holds the only copy of the etcd data; add a control-plane machine first")
	}
	return peers, nil
}
