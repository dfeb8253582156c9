package removal

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"k8s.io/apimachinery/pkg/labels"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/join"
	"freehold.dev/freehold/internal/cloud/controller/rollout"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/store"
)

// Release unbinds the machines whose resources have been destroyed, and finalizes deleted node
// groups that are empty. It returns the resulting snapshot.
func (r *Remover) Release(ctx context.Context, s *cluster.Snapshot) (*cluster.Snapshot, error) {
	if !Releasable(s) && len(r.drainedGroups(s)) == 0 {
		return s, nil
	}
	err := cluster.Update(ctx, r.Store, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		for _, entry := range completed(current) {
			if err := releaseSlot(tx, current, entry); err != nil {
				return err
			}
		}
		// Read the machines and records that releaseSlot has changed.
		current, err := cluster.Read(tx, current.Tenant.Name)
		if err != nil {
			return err
		}
		if len(current.ControlPlane()) == 0 && current.Desired(cloudv1.RoleControlPlane) == 0 {
			if err := endCluster(tx, current); err != nil {
				return err
			}
		}
		for _, g := range r.drainedGroups(current) {
			g.Finalizers = without(g.Finalizers, cloudv1.FinalizerMachines)
			if err := cloud.NodeGroups.Update(tx, g); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return cluster.Load(ctx, r.Store, s.Tenant.Name)
}

// releaseSlot unbinds the machine of a completed removal, and drops its slot from every record.
func releaseSlot(tx store.Tx, s *cluster.Snapshot, entry cluster.Removal) error {
	var isAtlasVM bool
	if m := s.Machine(entry.Machine); m != nil && cluster.Slot(m) == entry.Slot {
		isAtlasVM = cluster.OnVM(m)
		if err := unbind(tx, m); err != nil {
			return err
		}
	}
	uid := s.Tenant.UID
	s.Removals.Entries = withoutSlot(s.Removals.Entries, entry.Slot)
	if err := save(tx, s); err != nil {
		return fmt.Errorf("store the removal list: %w", err)
	}
	if err := dropReferences(tx, s, entry.Machine, entry.Slot); err != nil {
		return err
	}
	lastRunFailed := s.Apply.Last != nil && s.Apply.Last.Result != string(tofu.Succeeded)
	if isAtlasVM && lastRunFailed {
		// The run that destroyed the VM may not have released its address.
		return apply.MarkDirty(tx, uid, entry.Slot)
	}
	return apply.ForgetSlot(tx, uid, entry.Slot)
}

// Forget unbinds a machine that has already left the tenant, without contacting it. If the OpenTofu
// state has its slot, the next apply drops that.
func Forget(tx store.Tx, s *cluster.Snapshot, m *cloud.Machine) error {
	uid, slot := s.Tenant.UID, cluster.Slot(m)
	if err := unbind(tx, m); err != nil {
		return fmt.Errorf("release machine %s: %w", slot, err)
	}
	if !s.Apply.HasSlot(slot) {
		if err := apply.ForgetSlot(tx, uid, slot); err != nil {
			return err
		}
	}
	return dropReferences(tx, s, m.Name, slot)
}

// dropReferences deletes the patches of a released machine, and drops its slot from the bootstrap and
// rollout records.
func dropReferences(tx store.Tx, s *cluster.Snapshot, machine, slot string) error {
	if err := deletePatchesOf(tx, s, machine); err != nil {
		return fmt.Errorf("delete the patches of machine %s: %w", slot, err)
	}
	if err := join.ForgetSlot(tx, s.Tenant.UID, slot); err != nil {
		return fmt.Errorf("drop %s from the bootstrap record: %w", slot, err)
	}
	if err := rollout.ForgetSlot(tx, s.Tenant.UID, slot); err != nil {
		return fmt.Errorf("drop %s from the rollout record: %w", slot, err)
	}
	return nil
}

// endCluster records that the user has removed the entire control plane. A later control plane then
// starts a new cluster.
func endCluster(tx store.Tx, s *cluster.Snapshot) error {
	if s.Bootstrap.Done {
		if err := markFinalSnapshot(tx, s.Tenant); err != nil {
			return err
		}
	}
	return join.ForgetCluster(tx, s.Tenant.UID)
}

// markFinalSnapshot exempts the newest restorable etcd snapshot from pruning. Otherwise the
// snapshots of a later, empty cluster would replace it.
func markFinalSnapshot(tx store.Tx, t *cloud.Tenant) error {
	list, err := cloud.ListEtcdSnapshots(tx, t.Name)
	last := cluster.Find(list, func(s *cloud.EtcdSnapshot) bool { return cloud.Restorable(t, s) })
	if last == nil {
		return err
	}
	last.Status.Final = true
	return cloud.EtcdSnapshots.Update(tx, last)
}

// deletePatchesOf deletes the unprotected config patches that target a machine that has left the tenant.
func deletePatchesOf(tx store.Tx, s *cluster.Snapshot, machine string) error {
	m := s.Machine(machine)
	if m == nil { // Its finalizer was removed by hand.
		m = &cloud.Machine{Name: machine}
	}
	for _, p := range s.Patches {
		if cloud.TargetsHardware(p, m) && !meta.Protected(p.Annotations) {
			if _, err := tx.Delete(cloud.ConfigPatches.Kind.Name, p.Name, 0); err != nil {
				return err
			}
		}
	}
	return nil
}

// Releasable reports whether Release would complete a removal.
func Releasable(s *cluster.Snapshot) bool { return len(completed(s)) > 0 }

func completed(s *cluster.Snapshot) []cluster.Removal {
	return cluster.Filter(s.Removals.Entries, func(r cluster.Removal) bool { return r.Destroyable && !s.Apply.HasSlot(r.Slot) })
}

// drainedGroups returns the deleted node groups that have no machines left, here or at a provider.
func (r *Remover) drainedGroups(s *cluster.Snapshot) []*cloud.NodeGroup {
	return cluster.Filter(s.Groups, func(g *cloud.NodeGroup) bool {
		name := cluster.GroupName(g)
		if !g.Deleting() || !slices.Contains(g.Finalizers, cloudv1.FinalizerMachines) || len(s.Members(name)) > 0 {
			return false
		}
		inState := slices.ContainsFunc(s.Apply.Provisioned, func(m apply.ProvisionedMachine) bool { return cluster.SlotGroup(m.Slot) == name })
		// Without a state there are no instances, because the first run stores one before it creates any.
		mayHaveUntracked := s.Apply.State != nil && len(s.UntrackedSlots(name)) > 0
		mayHaveInstances := inState || mayHaveUntracked
		return s.Provisioners(r.Modules)[name] == nil || !mayHaveInstances
	})
}

// unbind returns m to the pool. It deletes m instead if a user asked for that, or if the controller
// created the object.
func unbind(tx store.Tx, m *cloud.Machine) error {
	for _, l := range []string{cloudv1.LabelTenant, cloudv1.LabelNodeGroup, cloudv1.LabelRole, cloudv1.LabelProvider} {
		delete(m.Labels, l)
	}
	delete(m.Annotations, cloudv1.AnnotationSlot)
	delete(m.Annotations, cloudv1.AnnotationDeleteMachine)
	delete(m.Annotations, cloudv1.AnnotationForceDelete)
	m.Finalizers = without(m.Finalizers, cloudv1.FinalizerTeardown)
	m.Spec.Restart = nil
	m.Status.Install = nil
	m.Status.Settings = nil
	m.Status.ListedAddress = ""
	m.Status.Drain = nil
	deleted := m.Deleting() && len(m.Finalizers) == 0
	if !deleted {
		// The prober fills these in again.
		s := &m.Status
		s.Stage = cloudv1.StageInitializing
		s.Ready = false
		s.Maintenance = false
		s.LastError = ""
		s.Conditions = nil
		s.Role = ""
		s.KubernetesVersion = ""
		s.ConfigDigest = ""
		s.ConfigUpToDate = false
		s.EtcdMemberID = ""
		s.APIServerError = ""
		s.NodeRegistered = false
		s.NodeUnreachable = false
		s.RequestedTalos = ""
		s.HadDataDisks = false
	}
	if err := cloud.Machines.Update(tx, m); err != nil {
		return err
	}
	if !deleted && m.Annotations[cluster.AnnotationOrigin] != "" {
		if _, err := tx.Delete(cloud.Machines.Kind.Name, m.Name, 0); err != nil {
			return err
		}
		deleted = len(m.Finalizers) == 0
	}
	if deleted {
		return cloud.MoveAddressClaim(tx, m.Name, m.Spec.ManagementAddress, "")
	}
	return nil
}

func without(list []string, item string) []string {
	return cluster.Filter(list, func(s string) bool { return s != item })
}

// ReleaseAll unbinds the machines of a tenant whose cluster is destroyed or kept, deletes its node
// groups and config patches, and removes its machines finalizer, all in one transaction.
// Unless the cluster is kept, it also deletes its load balancers.
func (r *Remover) ReleaseAll(ctx context.Context, t *cloud.Tenant) error {
	return cluster.Update(ctx, r.Store, t, func(tx store.Tx, current *cluster.Snapshot) error {
		for _, m := range current.Machines {
			if cloud.KeepsCluster(current.Tenant) {
				// The machine is still in use, so it must not return to the pool. With this annotation,
				// unbind deletes its object instead.
				m.Annotations = labels.Merge(m.Annotations, labels.Set{cluster.AnnotationOrigin: cluster.OriginConfig})
			}
			if err := unbind(tx, m); err != nil {
				return err
			}
		}
		for _, g := range current.Groups {
			g.Finalizers = without(g.Finalizers, cloudv1.FinalizerMachines)
			if err := cloud.NodeGroups.Update(tx, g); err != nil {
				return err
			}
			if _, err := tx.Delete(cloud.NodeGroups.Kind.Name, g.Name, 0); err != nil && !errors.Is(err, store.ErrNotFound) {
				return err
			}
		}
		for _, p := range current.Patches {
			if _, err := tx.Delete(cloud.ConfigPatches.Kind.Name, p.Name, 0); err != nil {
				return err
			}
		}
		if r.Region != nil && !cloud.KeepsCluster(current.Tenant) {
			if err := r.Region.DeleteBalancers(tx, t); err != nil {
				return err
			}
		}
		current.Removals.Entries = nil
		current.Tenant.Finalizers = without(current.Tenant.Finalizers, cloudv1.FinalizerMachines)
		if err := save(tx, current); err != nil {
			return fmt.Errorf("store the removal list: %w", err)
		}
		if err := apply.ForgetAllSlots(tx, t); err != nil {
			return fmt.Errorf("drop the slots from the apply record: %w", err)
		}
		return cloud.Tenants.Update(tx, current.Tenant)
	})
}

// Finalize removes the secrets finalizer of a tenant whose state and secrets have been erased.
func (r *Remover) Finalize(ctx context.Context, t *cloud.Tenant) error {
	return cluster.Update(ctx, r.Store, t, func(tx store.Tx, current *cluster.Snapshot) error {
		current.Tenant.Finalizers = without(current.Tenant.Finalizers, cloudv1.FinalizerSecrets)
		return cloud.Tenants.Update(tx, current.Tenant)
	})
}
