// Package repair replaces dead machines on VMs, and warns of a control plane that depends on one host.
//
// Inputs: a snapshot, the tenant's VMs, its Nodes, its PersistentVolumes and its etcd membership.
//
// Outputs: machines deleted with force, which the tenant controller then removes and replaces; each node
// group's status.repairs; and the Repairing and QuorumAtRisk conditions.
package repair

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"reflect"
	"slices"
	"sync"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// historyPeriod is how far back from the latest repair status.repairs reaches.
const historyPeriod = 30 * 24 * time.Hour

// Reconciler is keyed by tenant name. All exported fields are required.
type Reconciler struct {
	Store   store.Store
	Region  cluster.Region
	Modules *provider.Registry
	Access  *access.Cache
	Logger  *slog.Logger
	Timing  cluster.Timing
	// CheckProtection returns an error if a consequence would destroy a protected object.
	CheckProtection func(store.Reader, meta.Consequence) error
	// DatabaseIsCurrent reports whether the tenant's machines have confirmed the stored state.
	DatabaseIsCurrent func(ctx context.Context, tenant string) bool

	// timers is keyed by tenant name. It is not stored, because the time during which no server was
	// watching a machine says nothing about it.
	timers sync.Map
}

// Reconcile replaces at most one machine. It requeues only while the Repairing condition is True.
func (r *Reconciler) Reconcile(ctx context.Context, tenant string) (reconcile.Result, error) {
	stored, _ := r.timers.Load(tenant)
	previous, _ := stored.(timers)
	var v view
	err := r.Store.View(ctx, func(reader store.Reader) error {
		s, err := cluster.Read(reader, tenant)
		if err == nil {
			v, err = r.viewOf(reader, s)
		}
		return err
	})
	if errors.Is(err, store.ErrNotFound) {
		r.timers.Delete(tenant)
		return reconcile.Result{}, nil
	}
	if err != nil {
		return reconcile.Result{}, fmt.Errorf("read tenant %s: %w", tenant, err)
	}
	d := v.decide(previous)
	r.timers.Store(tenant, d.timers)
	for _, m := range d.due {
		if err := r.confirm(ctx, v, m); err != nil {
			d.block(m, blocked(err.Error()))
			continue
		}
		switch err := r.replace(ctx, v, m, d.timers); {
		case errors.Is(err, cloud.ErrRefused):
			d.block(m, blocked(err.Error()))
		case err != nil:
			return reconcile.Result{}, fmt.Errorf("replace %s: %w", cluster.Describe(m), err)
		default:
			r.Logger.WarnContext(ctx, "replacing a dead machine", "tenant", tenant, "machine", m.Name, "vm", v.vms.Of(m).Name)
			return reconcile.Result{}, nil // The write queues the next reconcile.
		}
	}
	var result reconcile.Result
	if len(d.notes) > 0 {
		result.After = r.Timing.ProbeInterval
	}
	return result, r.report(ctx, v.Tenant, d.condition(), v.quorumCondition())
}

func (r *Reconciler) viewOf(reader store.Reader, s *cluster.Snapshot) (v view, err error) {
	v = view{Snapshot: s, apiGrace: r.Timing.UnreachableAfter, now: time.Now()}
	if slices.ContainsFunc(s.Machines, cluster.Provisioned) {
		v.vms, err = r.Region.VMs(reader, s.Tenant)
	}
	if err == nil && slices.ContainsFunc(v.vms, func(vm *cluster.VM) bool { return vm.HostDown }) {
		v.hosts, err = r.Region.CountHosts(reader)
	}
	return v, err
}

// confirm asks the cluster itself whether m is dead and can be spared, because statuses may be stale and a
// deletion cannot be withdrawn.
func (r *Reconciler) confirm(ctx context.Context, v view, m *cloud.Machine) error {
	s := v.Snapshot
	if !r.DatabaseIsCurrent(ctx, s.Tenant.Name) {
		return errors.New("no machine has confirmed that the server's database is current")
	}
	if cluster.IsControlPlane(m) {
		etcd := disruption.QueryEtcd(ctx, r.Access, s.ControlPlane())
		if blocker := etcd.QuorumBlocker(m, disruption.Remove, false); blocker != "" {
			return errors.New(blocker)
		}
	}
	client, err := r.Access.Kubernetes(ctx, s, r.Timing.APIProbeTimeout)
	if err != nil {
		return fmt.Errorf("connect to Kubernetes: %w", err)
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, r.Timing.APIProbeTimeout)
	defer cancel()
	node, err := client.Node(ctx, cluster.NodeName(m))
	if err != nil {
		return fmt.Errorf("read its Node: %w", err)
	}
	if err := checkNode(node, v.vms.Of(m)); err != nil {
		return err
	}
	if v.policy(m).IgnoreOtherVolumes {
		return nil
	}
	volumes, err := client.PersistentVolumes(ctx)
	if err != nil {
		return fmt.Errorf("list PersistentVolumes: %w", err)
	}
	return checkVolumes(volumes, node)
}

// checkVolumes returns an error if replacing node, which may be nil, could destroy a volume or give it a second writer.
func checkVolumes(volumes []kubeprobe.PersistentVolume, node *kubeprobe.Node) error {
	for _, v := range volumes {
		if v.Spec.CSI.Driver != cloudv1.CSIDriver && v.MayBeOn(node) {
			return fmt.Errorf("it may have the data of PersistentVolume %.253s; if such volumes survive the loss of a machine, "+
				"set the node group's spec.repair.ignoreOtherVolumes", v.Metadata.Name)
		}
	}
	return nil
}

// checkNode returns an error unless node confirms that the machine on vm is dead. If node is nil, as after
// an etcd restore, only the loss of the host confirms it.
func checkNode(node *kubeprobe.Node, vm *cluster.VM) error {
	switch {
	case node == nil && !vm.HostDown:
		return errors.New("it has no Node, so Kubernetes cannot confirm that it is dead")
	case node != nil && !node.Unreachable():
		return errors.New(nodeMayLive)
	}
	return nil
}

// checkReplaceable returns an error unless a user could delete m, and its replacement would fit.
func (r *Reconciler) checkReplaceable(reader store.Reader, v view, m *cloud.Machine) error {
	config := v.Group(cluster.GroupOf(m)).Spec.ProviderConfig
	replacement := cluster.Replacement{
		OldVM: v.vms.Of(m).Name, Image: r.Modules.VMImage(config), Resources: r.Modules.VMResources(config),
		AddressPool: r.Modules.VMAddressPool(config), HostSelector: r.Modules.VMHostSelector(config),
		StoragePool: r.Modules.VMStoragePool(config),
	}
	return cmp.Or(
		cloud.CheckMachineDeletion(m, v.Tenant, v.Machines),
		r.CheckProtection(reader, cluster.Consequence(m, meta.EffectWipe, "is replaced")),
		r.Region.CheckRoom(reader, replacement),
	)
}

// replace deletes target with force. It returns store.ErrConflict if that is no longer due, and
// cloud.ErrRefused if checkReplaceable fails.
func (r *Reconciler) replace(ctx context.Context, seen view, target *cloud.Machine, running timers) error {
	return cluster.Update(ctx, r.Store, seen.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		v, err := r.viewOf(tx, current)
		if err != nil {
			return err
		}
		m := v.Machine(target.Name)
		if !slices.Contains(v.decide(running).due, m) {
			return store.ErrConflict
		}
		if err := r.checkReplaceable(tx, v, m); err != nil {
			return cloud.Refusedf("%w", err)
		}
		if err := record(tx, v, m); err != nil {
			return fmt.Errorf("record the repair: %w", err)
		}
		return forceDelete(tx, m)
	})
}

func record(tx store.Tx, v view, m *cloud.Machine) error {
	g, vm := v.Group(cluster.GroupOf(m)), v.vms.Of(m)
	g.Status.Repairs = slices.DeleteFunc(g.Status.Repairs, func(r cloudv1.Repair) bool { return v.now.Sub(r.At) > historyPeriod })
	g.Status.Repairs = append(g.Status.Repairs, cloudv1.Repair{VirtualMachine: vm.Name, Host: vm.Host, At: v.now.UTC().Truncate(time.Second)})
	return cloud.NodeGroups.Update(tx, g)
}

func forceDelete(tx store.Tx, m *cloud.Machine) error {
	m.Annotations[cloudv1.AnnotationForceDelete] = "true"
	if !slices.Contains(m.Finalizers, cloudv1.FinalizerTeardown) {
		m.Finalizers = append(m.Finalizers, cloudv1.FinalizerTeardown)
	}
	if err := cloud.Machines.Update(tx, m); err != nil {
		return fmt.Errorf("mark the machine as lost: %w", err)
	}
	if _, err := tx.Delete(cloud.Machines.Kind.Name, m.Name, 0); err != nil {
		return fmt.Errorf("delete the machine: %w", err)
	}
	return cloud.InvalidateReady(tx, m.Labels[cloudv1.LabelTenant])
}

func (r *Reconciler) report(ctx context.Context, t *cloud.Tenant, conditions ...meta.Condition) error {
	if reflect.DeepEqual(t.Status.Conditions, cluster.WithConditions(t.Status.Conditions, time.Now(), conditions...)) {
		return nil
	}
	return cluster.Update(ctx, r.Store, t, func(tx store.Tx, current *cluster.Snapshot) error {
		status := &current.Tenant.Status
		status.Conditions = cluster.WithConditions(status.Conditions, time.Now(), conditions...)
		return cloud.Tenants.Update(tx, current.Tenant)
	})
}
