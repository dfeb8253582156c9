package removal

import (
	"context"
	"errors"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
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
		for _, entry := range completed(current.Record) {
			var hasAddress bool
			if m := current.Machine(entry.Machine); m != nil && cluster.Slot(m) == entry.Slot {
				hasAddress = m.Labels[cloudv1.LabelProvider] == cloud.ClassAtlas
				if err := unbind(tx, m); err != nil {
					return err
				}
			}
			if err := deletePatchesOf(tx, current, entry.Machine); err != nil {
				return err
			}
			current.Record.Forget(entry.Slot)
			if last := current.Record.Last; hasAddress && last != nil && last.Result != string(tofu.Succeeded) {
				// The run that destroyed the VM may not have released its address.
				current.Record.Touch([]string{entry.Slot})
			}
		}
		if len(current.ControlPlane())+current.Desired(cloudv1.RoleControlPlane) == 0 {
			// The cluster was ended on purpose, so a later control plane starts a new one.
			if current.Record.Bootstrapped {
				if err := markFinalSnapshot(tx, current.Tenant); err != nil {
					return err
				}
			}
			current.Record.Bootstrap, current.Record.Bootstrapped = "", false
		}
		for _, g := range r.drainedGroups(current) {
			g.Finalizers = without(g.Finalizers, cloudv1.FinalizerMachines)
			if err := cloud.NodeGroups.Update(tx, g); err != nil {
				return err
			}
		}
		return current.Record.Write(tx)
	})
	if err != nil {
		return nil, err
	}
	return cluster.Load(ctx, r.Store, s.Tenant.Name)
}

// markFinalSnapshot keeps the snapshots of a later, empty cluster from displacing the newest one.
func markFinalSnapshot(tx store.Tx, t *cloud.Tenant) error {
	list, err := cloud.ListEtcdSnapshots(tx, t.Name)
	last := cluster.Find(list, func(s *cloud.EtcdSnapshot) bool { return cloud.Restorable(t, s) })
	if last == nil {
		return err
	}
	last.Status.Final = true
	return cloud.EtcdSnapshots.Update(tx, last)
}

// deletePatchesOf deletes the config patches that target a machine that has left the tenant.
func deletePatchesOf(tx store.Tx, s *cluster.Snapshot, machine string) error {
	for _, p := range s.Patches {
		if machine != "" && p.Spec.TargetMachine == machine {
			if _, err := tx.Delete(cloud.ConfigPatches.Kind.Name, p.Name, 0); err != nil {
				return err
			}
		}
	}
	return nil
}

// Releasable reports whether Release would complete a removal.
func Releasable(s *cluster.Snapshot) bool { return len(completed(s.Record)) > 0 }

func completed(rec *apply.Record) []apply.Removal {
	return cluster.Filter(rec.Removing, func(r apply.Removal) bool { return r.Ready && !rec.HasSlot(r.Slot) })
}

// drainedGroups returns the deleted node groups that have no machines left, here or at a provider.
func (r *Remover) drainedGroups(s *cluster.Snapshot) []*cloud.NodeGroup {
	return cluster.Filter(s.Groups, func(g *cloud.NodeGroup) bool {
		name := cluster.GroupName(g)
		if !g.Deleting() || !slices.Contains(g.Finalizers, cloudv1.FinalizerMachines) || len(s.Members(name)) > 0 {
			return false
		}
		inState := slices.ContainsFunc(s.Record.Provisioned, func(m apply.ProvisionedMachine) bool { return cluster.SlotGroup(m.Slot) == name })
		// The first run stores a state before it creates anything.
		return s.Provisioners(r.Modules)[name] == nil || !inState && (s.Record.State == nil || len(s.UntrackedSlots(name)) == 0)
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
	m.Spec.Restart, m.Status.Install, m.Status.Settings = nil, nil, nil
	m.Status.Drain = nil
	deleted := m.Deleting() && len(m.Finalizers) == 0
	if !deleted {
		// The prober fills these in again.
		s := &m.Status
		s.Stage, s.Ready, s.Maintenance, s.LastError, s.Conditions = cloudv1.StageInitializing, false, false, "", nil
		s.Role, s.KubernetesVersion, s.ConfigDigest, s.ConfigUpToDate = "", "", "", false
		s.EtcdMemberID, s.RequestedTalos, s.HadDataDisks = "", "", false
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

func without(finalizers []string, name string) []string {
	return cluster.Filter(finalizers, func(f string) bool { return f != name })
}

// MarkAll puts every machine of a deleted tenant on the removal list, and returns the resulting
// snapshot. Machines that were deleted with force are released without waiting for the others.
func (r *Remover) MarkAll(ctx context.Context, t *cloud.Tenant) (*cluster.Snapshot, error) {
	err := cluster.Update(ctx, r.Store, t, func(tx store.Tx, current *cluster.Snapshot) error {
		rec, changed := current.Record, false
		for _, m := range current.Machines {
			if entry := rec.RemovalOf(cluster.Slot(m)); entry == nil || entry.Machine != m.Name {
				changed = true
				rec.Removing = cluster.Filter(rec.Removing, func(r apply.Removal) bool { return r.Slot != cluster.Slot(m) })
				rec.Removing = append(rec.Removing, apply.Removal{Slot: cluster.Slot(m), Machine: m.Name, Reason: "tenant-deleted", Since: time.Now(), Committed: true})
			}
			mark := cluster.MarkRemoving
			if cluster.Forced(m) {
				mark = unbind
			}
			if err := mark(tx, m); err != nil {
				return err
			}
		}
		if !changed {
			return nil
		}
		return rec.Write(tx)
	})
	if err != nil {
		return nil, err
	}
	return cluster.Load(ctx, r.Store, t.Name)
}

// ReleaseAll unbinds the machines of a tenant whose cluster is destroyed or kept, deletes its node
// groups and config patches, and removes its machines finalizer, all in one transaction.
func (r *Remover) ReleaseAll(ctx context.Context, t *cloud.Tenant) error {
	return cluster.Update(ctx, r.Store, t, func(tx store.Tx, current *cluster.Snapshot) error {
		for _, m := range current.Machines {
			if cloud.KeepsCluster(current.Tenant) {
				// It is still in use, so it must not return to the pool. unbind deletes such objects.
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
		current.Record.Slots, current.Record.Touched, current.Record.Removing = nil, nil, nil
		current.Tenant.Finalizers = without(current.Tenant.Finalizers, cloudv1.FinalizerMachines)
		return errors.Join(current.Record.Write(tx), cloud.Tenants.Update(tx, current.Tenant))
	})
}

// Finalize removes the secrets finalizer of a tenant whose state and secrets have been erased.
func (r *Remover) Finalize(ctx context.Context, t *cloud.Tenant) error {
	return cluster.Update(ctx, r.Store, t, func(tx store.Tx, current *cluster.Snapshot) error {
		current.Tenant.Finalizers = without(current.Tenant.Finalizers, cloudv1.FinalizerSecrets)
		return cloud.Tenants.Update(tx, current.Tenant)
	})
}
