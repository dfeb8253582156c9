package importer

import (
	"fmt"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/allocate"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/join"
	"freehold.dev/freehold/internal/cloud/controller/removal"
	"freehold.dev/freehold/internal/cloud/controller/rollout"
	"freehold.dev/freehold/internal/kernel/store"
)

// Store writes the revision. It may be called only once, because it consumes r. It returns
// [store.ErrConflict] if the tenant has changed since it was observed, and [cloud.ErrRefused] if
// another tenant has a machine that r adopts.
func (r *Revision) Store(tx store.Tx) error {
	stored := r.observer.Stored
	current, err := cluster.Read(tx, stored.Tenant.Name)
	if err != nil {
		return fmt.Errorf("read tenant %s: %w", stored.Tenant.Name, err)
	}
	same := func(a, b *cloud.Machine) bool { return a.UID == b.UID && a.Deleting() == b.Deleting() }
	specsChanged := current.Inputs() != stored.Inputs() || current.Tenant.Deleting()
	machinesChanged := !slices.EqualFunc(current.Machines, stored.Machines, same)
	if specsChanged || machinesChanged {
		return store.ErrConflict
	}
	if r.cluster != nil {
		if err := r.dropRequests(tx, current); err != nil {
			return fmt.Errorf("drop the pending requests: %w", err)
		}
		if err := r.storeMachines(tx); err != nil {
			return fmt.Errorf("update the machines: %w", err)
		}
	}
	if err := r.bindAdopted(tx); err != nil {
		return err
	}
	if err := r.storeSpecs(tx, current); err != nil {
		return fmt.Errorf("update the specs: %w", err)
	}
	return cloud.InvalidateReady(tx, stored.Tenant.Name)
}

// dropRequests releases the machines that have left, and cancels the work that the database had begun.
func (r *Revision) dropRequests(tx store.Tx, current *cluster.Snapshot) error {
	// An instance that stayed bound until its removal is prepared could be created again by an earlier apply.
	for _, m := range slices.Concat(r.forgotten, r.destroyed) {
		if err := removal.Forget(tx, current, current.Machine(m.Name)); err != nil {
			return err
		}
	}
	var entries []cluster.Removal
	for _, m := range r.destroyed {
		entries = append(entries, cluster.Removal{Slot: cluster.Slot(m), Machine: m.Name, Reason: cluster.RemovalScaleDown, Since: time.Now(), Committed: true})
	}
	if err := removal.Replace(tx, current.Tenant.Name, entries); err != nil {
		return err
	}
	for _, step := range current.Rollout.Steps {
		if err := rollout.ForgetSlot(tx, current.Tenant.UID, step.Slot); err != nil {
			return err
		}
	}
	if restore := current.Restore; restore != nil {
		restore.Status.Phase = cloudv1.RestoreFailed
		cloud.SetProgress(&restore.Status.Readiness, false, true, "Failed", "canceled, because the cluster was accepted as it is")
		return cloud.EtcdRestores.Update(tx, restore)
	}
	return nil
}

// storeMachines updates the machines that stay bound.
func (r *Revision) storeMachines(tx store.Tx) error {
	stored := r.observer.Stored
	uid := stored.Tenant.UID
	for _, kept := range cluster.Filter(r.Machines, func(m *Machine) bool { return !slices.Contains(r.adopted, m) }) {
		m, err := cloud.Machines.Get(tx, kept.Name)
		if err != nil {
			return err
		}
		delete(m.Annotations, cloudv1.AnnotationDeleteMachine)
		if m.Spec.Restart.Pending() {
			m.Spec.Restart = nil
		}
		kept.node.updateStatus(&m.Status)
		m.Status.RequestedTalos = kept.Status.RequestedTalos
		m.Status.Settings = kept.Status.Settings
		if err := cloud.Machines.Update(tx, m); err != nil {
			return fmt.Errorf("update machine %s: %w", cloud.DisplayName(m), err)
		}
		if err := cloud.MoveMachine(tx, m, kept.Spec.ManagementAddress); err != nil {
			return fmt.Errorf("change the address of machine %s: %w", cloud.DisplayName(m), err)
		}
		if !stored.Configured(m) {
			if err := markAdopted(tx, uid, m); err != nil {
				return err
			}
		}
	}
	if !r.cluster.hasEtcd || stored.Bootstrap.Done {
		return nil
	}
	first := cluster.Find(r.machines(), cluster.IsControlPlane)
	if err := join.SetBootstrapSlot(tx, uid, cluster.Slot(first)); err != nil {
		return fmt.Errorf("record the bootstrap machine: %w", err)
	}
	return join.MarkBootstrapped(tx, uid)
}

func (r *Revision) bindAdopted(tx store.Tx) error {
	for _, m := range r.adopted {
		registered, _, err := cloud.Machines.List(tx, store.Query{})
		if err != nil {
			return fmt.Errorf("list machines: %w", err)
		}
		if err := m.checkAdoptable(tx, registered); err != nil {
			return err
		}
		if err := m.bind(tx, registered); err != nil {
			return err
		}
		if err := markAdopted(tx, r.Tenant.UID, m.Machine); err != nil {
			return fmt.Errorf("record the adoption of %s: %w", m.node, err)
		}
	}
	return nil
}

// checkAdoptable is like checkAvailable for a machine that joins an existing tenant.
func (m *Machine) checkAdoptable(r store.Reader, registered []*cloud.Machine) error {
	for _, o := range registered {
		same := cloud.HasAddress(o, m.Spec.ManagementAddress) || cloud.HasHardware(o, m.Status.Hardware.Identity())
		if same && cloud.Assigned(o) {
			return cloud.Refusedf("the database has the hardware or address of %s as machine %s of tenant %q; "+
				"resolve the difference of that tenant, or correct or remove that machine", m.node, cloud.DisplayName(o), o.Labels[cloudv1.LabelTenant])
		}
	}
	return m.checkAvailable(r, registered)
}

func markAdopted(tx store.Tx, uid string, m *cloud.Machine) error {
	if err := join.Adopt(tx, uid, cluster.Slot(m)); err != nil {
		return fmt.Errorf("update the bootstrap record: %w", err)
	}
	return apply.MarkDirty(tx, uid, cluster.Slot(m))
}

func (r *Revision) storeSpecs(tx store.Tx, current *cluster.Snapshot) error {
	t := current.Tenant
	t.Spec = r.Tenant.Spec
	if r.cluster != nil {
		t.Status.ConfigContract = r.Tenant.Status.ConfigContract
		t.Status.ControlPlaneEndpoint = r.Tenant.Status.ControlPlaneEndpoint
		t.Status.ServiceAccountIssuer = r.Tenant.Status.ServiceAccountIssuer
	}
	if err := cloud.Tenants.Update(tx, t); err != nil {
		return fmt.Errorf("update tenant %s: %w", t.Name, err)
	}
	if r.derivedEndpoint != "" {
		if err := allocate.ImportEndpoint(tx, t.UID, r.derivedEndpoint); err != nil {
			return fmt.Errorf("record the endpoint: %w", err)
		}
	}
	for _, revised := range r.Groups {
		g := current.Group(cluster.GroupName(revised))
		if g == nil {
			if err := cloud.NodeGroups.Create(tx, revised); err != nil {
				return fmt.Errorf("create node group %s: %w", revised.Name, err)
			}
			continue
		}
		g.Spec = revised.Spec
		g.Status.ConfigContract = revised.Status.ConfigContract
		if revised.Annotations[cloudv1.AnnotationReplaceMachines] == "" {
			delete(g.Annotations, cloudv1.AnnotationReplaceMachines)
		}
		if err := cloud.NodeGroups.Update(tx, g); err != nil {
			return fmt.Errorf("update node group %s: %w", g.Name, err)
		}
	}
	for _, p := range r.Patches[len(r.observer.Stored.Patches):] {
		if err := cloud.ConfigPatches.Create(tx, p); err != nil {
			return fmt.Errorf("create config patch %s: %w", p.Name, err)
		}
	}
	return nil
}
