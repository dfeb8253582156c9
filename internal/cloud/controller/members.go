package controller

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/importer"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	membersName = "members"
	// probesPerMemberCheck is the interval between two listings of a tenant's Nodes, in probe intervals.
	probesPerMemberCheck = 6
	// quorumRequestTimeout bounds the search for a working etcd during an API request.
	quorumRequestTimeout = 10 * time.Second
)

func memberSources() []reconcile.Source {
	return []reconcile.Source{
		{Query: store.Query{Kind: cloud.Tenants.Kind.Name}, Keys: cluster.PopulatedKey},
		differences.Source("Machine", func(machine meta.ObjectReference) string { return machine.Parent }),
	}
}

// reconcileMembers records a difference for each member of a tenant's cluster that the database lacks,
// and adopts those that the operator accepts.
func (r *tenantReconciler) reconcileMembers(ctx context.Context, tenant string) (reconcile.Result, error) {
	s, err := cluster.Load(ctx, r.Store, tenant)
	if errors.Is(err, store.ErrNotFound) {
		return reconcile.Result{}, r.clearMembers(ctx, tenant, nil)
	}
	if err != nil {
		return reconcile.Result{}, err
	}
	// The difference of a tenant that was rolled back includes its members.
	if s.Tenant.Deleting() || s.Sequence.RolledBack || len(s.Machines) == 0 {
		return reconcile.Result{}, r.clearMembers(ctx, tenant, nil)
	}
	next := reconcile.Result{After: probesPerMemberCheck * r.Timing.ProbeInterval}
	if !s.Bootstrap.Done || s.Apply.Run != nil || s.Restore != nil {
		return next, nil // Machines may join before they are bound.
	}
	nodes, listErr := r.listNodes(ctx, s)
	observer, err := r.observer(ctx, s)
	if err != nil {
		return next, err
	}
	members := observer.Members(ctx, nodes)
	if listErr != nil {
		r.Logger.DebugContext(ctx, "cannot list the Nodes to look for unknown members", "tenant", tenant, "error", listErr)
	} else if err := r.clearMembers(ctx, tenant, members); err != nil {
		return next, err
	}
	for _, member := range members {
		adopted, err := r.resolveMember(ctx, observer, member)
		if adopted || err != nil {
			return reconcile.Result{After: cluster.Immediately}, err // The snapshot is stale now.
		}
	}
	return next, nil
}

// etcdHasQuorum implements [restore.Reconciler.HasQuorum].
func (r *tenantReconciler) etcdHasQuorum(ctx context.Context, s *cluster.Snapshot) (bool, error) {
	knownHaveQuorum := func() bool { return len(disruption.QueryEtcd(ctx, r.rollback.Access, s.ControlPlane()).Healthy()) > 0 }
	if knownHaveQuorum() {
		return true, nil
	}
	observer, err := r.observer(ctx, s)
	if err != nil {
		return false, err
	}
	// The search is slow, so the known machines may regain quorum during it.
	return len(observer.Members(ctx, nil)) > 0 || knownHaveQuorum(), ctx.Err()
}

func (r *tenantReconciler) listNodes(ctx context.Context, s *cluster.Snapshot) ([]kubeprobe.Node, error) {
	client, err := r.rollback.Access.Kubernetes(ctx, s, r.Timing.APIProbeTimeout)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, r.Timing.APIProbeTimeout+r.Timing.ProbeInterval)
	defer cancel()
	return client.Nodes(ctx)
}

func (r *tenantReconciler) resolveMember(ctx context.Context, observer importer.Observer, member importer.Member) (adopted bool, err error) {
	s := observer.Stored
	finding := meta.Finding{
		Object:  meta.ObjectReference{Kind: "Machine", Parent: s.Tenant.Name, Name: member.Name()},
		Type:    meta.DifferenceUnknown,
		Message: fmt.Sprintf("the cluster of tenant %s has a member that the database lacks: %s", s.Tenant.Name, member),
		Enforce: meta.Outcome{Refusal: "the server does not wipe a machine that it does not manage; to remove it, " +
			`accept it and then run "freehold delete machine ID --scale-down"`},
	}
	adopt := func() (*importer.Revision, error) { return observer.Adopt(member) }
	if finding.Accept, err = r.previewRevision(ctx, adopt); err != nil {
		return false, err
	}
	resolution, err := r.resolve(ctx, s, finding, func(tx store.Tx, _ *cluster.Snapshot, _ meta.Resolution) error {
		revision, err := adopt()
		if err != nil {
			return err
		}
		return revision.Store(tx)
	})
	return resolution != "", err
}

// clearMembers deletes the differences of a tenant's machines, except those of the given members.
func (r *tenantReconciler) clearMembers(ctx context.Context, tenant string, keep []importer.Member) error {
	var list []*differences.Difference
	err := r.Store.View(ctx, func(reader store.Reader) (err error) {
		list, err = differences.List(reader, "Machine")
		return err
	})
	if err != nil {
		return fmt.Errorf("list the differences of machines: %w", err)
	}
	for _, d := range list {
		object := d.Status.Object
		if object.Parent != tenant || slices.ContainsFunc(keep, func(m importer.Member) bool { return m.Name() == object.Name }) {
			continue
		}
		if err := r.clearDifference(ctx, object); err != nil {
			return err
		}
	}
	return nil
}
