package removal

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/controller/drain"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
)

// nodeRetry is how often the deletion of a Node is retried.
const nodeRetry = 30 * time.Second

// drain returns nil once m has been drained, or if it needs no drain. Otherwise its error says
// what the removal is waiting for.
func (r *Remover) drain(ctx context.Context, s *cluster.Snapshot, entry cluster.Removal, m *cloud.Machine, peers []*cloud.Machine) error {
	// Do not start to drain a disconnected machine. Continue a drain that has begun, because the
	// disconnection may be brief. A provider's instance is destroyed without being contacted, so only
	// its Node can show that it runs no pods. A machine that returns after it was taken out of etcd
	// runs pods again, so it is drained although its removal is in progress.
	dead := cluster.Disconnected(m) && m.Status.Drain == nil && !cluster.Provisioned(m)
	if entry.Destroyable || dead || clusterEnds(s) || !drain.Pending(s, m) {
		return nil
	}
	if len(peers) > 0 && m.Status.Drain == nil && !entry.InProgress() {
		// Do not evict pods if the disruption rules or etcd quorum would block the removal anyway.
		// Both are checked again after the drain.
		blocker := disruption.Blocker(s, m, disruption.Remove)
		if blocker == "" {
			etcd := disruption.QueryEtcd(ctx, r.Access, append(slices.Clone(peers), m))
			blocker = etcd.QuorumBlocker(m, disruption.Remove, false)
		}
		if blocker != "" {
			return errors.New(blocker)
		}
	}
	if err := r.awaitSchedulable(ctx, s, m); err != nil {
		return err
	}
	return drain.Await(ctx, r.Store, s, m)
}

var errUnschedulable = errors.New("no worker will remain, so the control plane is being updated to run its pods")

// awaitSchedulable keeps the last workers in service until their pods have somewhere to go. The rollout
// updates the control plane meanwhile, and reports a failure to do so.
func (r *Remover) awaitSchedulable(ctx context.Context, s *cluster.Snapshot, worker *cloud.Machine) error {
	if cluster.IsControlPlane(worker) || worker.Status.Drain != nil || s.Desired(cloudv1.RoleWorker) > 0 {
		return nil
	}
	desired, err := r.Access.DesiredByGroup(ctx, s)
	if err != nil {
		return fmt.Errorf("determine whether the control plane runs pods: %w", err)
	}
	for _, m := range cluster.Filter(s.ControlPlane(), s.InRollout) {
		if cluster.Disconnected(m) {
			continue
		}
		pending, err := r.becomesSchedulable(ctx, m, desired[cluster.GroupOf(m)])
		if err != nil {
			return fmt.Errorf("determine whether %s runs pods: %w", cluster.Describe(m), err)
		}
		if pending {
			return errUnschedulable
		}
	}
	return nil
}

// becomesSchedulable reports whether the control-plane machine m should run pods, but does not yet.
func (r *Remover) becomesSchedulable(ctx context.Context, m *cloud.Machine, desired access.Desired) (pending bool, err error) {
	if m.Status.ConfigDigest == "" || m.Status.ConfigDigest == desired.WithInstall(m).Digest {
		return false, nil
	}
	text, err := desired.GenerateFor(m)
	if err != nil {
		return false, fmt.Errorf("generate its configuration: %w", err)
	}
	if wanted, err := talos.SchedulesOnControlPlanes(text); !wanted {
		return false, err
	}
	err = r.Access.Call(ctx, m, func(c *machineapi.Client) error {
		running, err := c.Running(ctx)
		pending = err == nil && !running.Config.Cluster().ScheduleOnControlPlanes()
		return err
	})
	return pending, err
}

// deleteNode deletes the Kubernetes Node of a removed machine, and reports whether that is done. A
// failure does not block the removal, which may be what repairs the Kubernetes API.
func (r *Remover) deleteNode(ctx context.Context, s *cluster.Snapshot, name string) bool {
	reused := slices.ContainsFunc(s.Machines, func(m *cloud.Machine) bool { return s.Retained(m) && cluster.NodeName(m) == name })
	clusterRemains := s.Bootstrap.Done && !s.Tenant.Deleting() && !clusterEnds(s)
	if name == "" || reused || !clusterRemains {
		return true
	}
	if err := r.deleteNodeIfExists(ctx, s, name); err != nil {
		r.Logger.WarnContext(ctx, "failed to delete the Node of a removed machine; will retry", "tenant", s.Tenant.Name, "node", name, "error", err)
		return false
	}
	return true
}

func (r *Remover) deleteNodeIfExists(ctx context.Context, s *cluster.Snapshot, name string) error {
	client, err := r.Access.Kubernetes(ctx, s, r.Timing.APIProbeTimeout)
	if err != nil {
		return err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, r.Timing.APIProbeTimeout)
	defer cancel()
	node, err := client.Node(ctx, name)
	if err != nil || node == nil {
		return err
	}
	return client.DeleteNode(ctx, node.Metadata.Name)
}

// DeleteStaleNodes retries the deletions of Nodes that Prepare could not complete. It returns the
// delay until the next attempt, or zero if none is needed.
func (r *Remover) DeleteStaleNodes(ctx context.Context, s *cluster.Snapshot) (time.Duration, error) {
	if len(s.Removals.StaleNodes) == 0 {
		return 0, nil
	}
	name := s.Removals.StaleNodes[0]
	if !s.Tenant.Status.APIReady && !clusterEnds(s) {
		return nodeRetry, nil
	}
	if !r.deleteNode(ctx, s, name) {
		return nodeRetry, nil
	}
	return cluster.Immediately, cluster.Update(ctx, r.Store, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		current.Removals.StaleNodes = without(current.Removals.StaleNodes, name)
		return save(tx, current)
	})
}
