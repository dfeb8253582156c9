package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"k8s.io/apimachinery/pkg/labels"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/addons"
	"freehold.dev/freehold/internal/cloud/controller/allocate"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/provision"
	"freehold.dev/freehold/internal/cloud/controller/removal"
	"freehold.dev/freehold/internal/cloud/controller/rollback"
	"freehold.dev/freehold/internal/cloud/controller/snapshots"
	"freehold.dev/freehold/internal/cloud/importer"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/store"
)

const rolledBackMessage = "the cluster was changed after the server's database was backed up or copied"

func tenantReference(name string) meta.ObjectReference {
	return meta.ObjectReference{Kind: "Tenant", Name: name}
}

// clearDifference deletes the difference of an object, without a write transaction if it has none.
func (r *tenantReconciler) clearDifference(ctx context.Context, object meta.ObjectReference) error {
	var d *differences.Difference
	err := r.Store.View(ctx, func(reader store.Reader) (err error) {
		d, err = differences.Lookup(reader, object)
		return err
	})
	if err != nil || d == nil {
		return err
	}
	return r.Store.Update(ctx, func(tx store.Tx) error { return differences.Clear(tx, object) })
}

// resolve records a finding about s. If the operator has resolved exactly that finding, resolve calls
// carryOut and deletes the difference, in one transaction. It returns the resolution.
func (r *tenantReconciler) resolve(
	ctx context.Context, s *cluster.Snapshot, finding meta.Finding, carryOut func(store.Tx, *cluster.Snapshot, meta.Resolution) error,
) (resolution meta.Resolution, err error) {
	err = cluster.Update(ctx, r.Store, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) (err error) {
		resolution = ""
		if !rollback.SameState(s, current) {
			return nil // The finding is stale, and the change has queued another reconcile.
		}
		chosen, err := differences.Record(tx, finding)
		if err != nil || chosen == "" || finding.Outcome(chosen).Refusal != "" {
			return err
		}
		resolution = chosen
		if err := carryOut(tx, current, chosen); err != nil {
			return err
		}
		return differences.Clear(tx, finding.Object)
	})
	if err != nil {
		return "", fmt.Errorf("resolve the difference of %s: %w", finding.Object, err)
	}
	if resolution != "" {
		r.Logger.InfoContext(ctx, "resolved a difference", "object", finding.Object.String(), "resolution", resolution)
	}
	return resolution, nil
}

// observer returns what compares s with its cluster.
func (r *tenantReconciler) observer(ctx context.Context, s *cluster.Snapshot) (importer.Observer, error) {
	secrets, creds, err := r.rollback.Access.TalosCredentials(ctx, s.Tenant.Name)
	if err != nil {
		return importer.Observer{}, fmt.Errorf("load the secrets of tenant %s: %w", s.Tenant.Name, err)
	}
	o := importer.Observer{Stored: s, Secrets: secrets, Credentials: creds, Dialer: r.Dialer, Modules: r.Modules, Rules: r.Rules}
	err = r.Store.View(ctx, func(reader store.Reader) error {
		pool, _, err := cloud.Machines.List(reader, store.Query{Index: "tenant", Value: ""})
		if err != nil {
			return fmt.Errorf("list the unassigned machines: %w", err)
		}
		o.Unassigned = cluster.Filter(pool, func(m *cloud.Machine) bool { return !m.Status.Connected || !m.Status.Maintenance })
		if r.Instances != nil {
			o.Instances, err = r.Instances(reader, s.Tenant)
		}
		return err
	})
	return o, err
}

// previewRevision returns the outcome of storing the revision that revise returns. It stores nothing.
func (r *tenantReconciler) previewRevision(ctx context.Context, revise func() (*importer.Revision, error)) (meta.Outcome, error) {
	revision, err := revise()
	var outcome meta.Outcome
	if err == nil {
		outcome = meta.Outcome{Description: revision.Description(), Consequences: revision.Consequences()}
		err = r.Store.Update(ctx, func(tx store.Tx) error { return cmp.Or(revision.Store(tx), errRollback) })
	}
	switch {
	case errors.Is(err, errRollback):
		return outcome, nil
	case errors.Is(err, cloud.ErrRefused):
		return meta.Outcome{Refusal: err.Error()}, nil
	}
	return meta.Outcome{}, err
}

// resolveRollback compares a tenant that was rolled back with its cluster. It resumes the tenant if
// they do not differ, and otherwise as the operator decides.
func (r *tenantReconciler) resolveRollback(ctx context.Context, s *cluster.Snapshot) (cluster.Result, error) {
	waiting := cluster.NotApplied(cloudv1.ReasonPaused, pausedCondition(s).Message, 3*r.Timing.ProbeInterval)
	if err := snapshots.Keep(ctx, r.Store, r.Archive, s.Tenant, r.started); err != nil {
		return waiting, err
	}
	observer, err := r.observer(ctx, s)
	if err != nil {
		return waiting, err
	}
	observed := observer.Observe(ctx)
	finding := meta.Finding{Object: tenantReference(s.Tenant.Name), Type: meta.DifferenceChanged, Message: rolledBackMessage, Fields: observed.Differences()}
	installed := r.addons.Observe(ctx, s)
	addonFields := installed.Differences(s)
	finding.Fields = append(finding.Fields, addonFields...)
	accept := func() (*importer.Revision, error) { return acceptCluster(observed, installed) }
	if ctx.Err() != nil {
		return waiting, ctx.Err()
	}
	if len(finding.Fields) == 0 {
		return cluster.Result{After: cluster.Immediately}, r.resumeUnchanged(ctx, s, installed)
	}
	finding.Enforce = meta.Outcome{
		Description:  "resume the tenant, and change its cluster to match the database; unsafe changes, such as a Kubernetes downgrade, stay refused",
		Consequences: append(r.consequencesOfResuming(ctx, observed.Snapshot()), observed.Abandoned()...),
	}
	if len(addonFields) > 0 {
		finding.Enforce.Description += "; the add-ons in the spec are installed or downgraded, and any others that are listed here are removed"
	}
	if err := observed.CheckEnforce(); err != nil {
		finding.Enforce = meta.Outcome{Refusal: err.Error()}
	}
	if finding.Accept, err = r.previewRevision(ctx, accept); err != nil {
		return waiting, err
	}
	resolution, err := r.resolve(ctx, s, finding, func(tx store.Tx, _ *cluster.Snapshot, resolution meta.Resolution) error {
		keepPaused := false
		if resolution == meta.ResolutionAccept {
			revision, err := accept()
			if err != nil {
				return err
			}
			if err := revision.Store(tx); err != nil {
				return err
			}
			keepPaused = len(revision.PauseReasons) > 0
		}
		if len(addonFields) > 0 {
			if err := addons.Manage(tx, s.Tenant.Name); err != nil {
				return err
			}
		}
		return rollback.Resolve(tx, s.Tenant.Name, keepPaused, installed.Readable())
	})
	if resolution != "" {
		return cluster.Result{After: cluster.Immediately}, nil
	}
	return waiting, err
}

// acceptCluster returns the revision that describes a cluster. The spec of an add-on cannot be derived
// from its objects, so one that differs keeps the tenant paused.
func acceptCluster(observed *importer.Cluster, installed addons.Installed) (*importer.Revision, error) {
	revision, err := observed.Accept()
	if err != nil {
		return nil, err
	}
	revised := *observed.Stored
	revised.Tenant = revision.Tenant
	revised.Groups = revision.Groups
	for _, d := range installed.Differences(&revised) {
		revision.PauseReasons = append(revision.PauseReasons, d.Field+" could be reverted (update spec.addons and spec.plugins before you resume)")
	}
	return revision, nil
}

// resumeUnchanged resumes a tenant whose lost changes made no difference to its cluster.
func (r *tenantReconciler) resumeUnchanged(ctx context.Context, s *cluster.Snapshot, installed addons.Installed) error {
	return cluster.Update(ctx, r.Store, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		if !rollback.SameState(s, current) {
			return nil // The change has queued another reconcile.
		}
		if err := rollback.Resolve(tx, s.Tenant.Name, false, installed.Readable()); err != nil {
			return err
		}
		return differences.Clear(tx, tenantReference(s.Tenant.Name))
	})
}

// consequencesOfResuming lists what the controllers would do to the machines and instances of s.
func (r *tenantReconciler) consequencesOfResuming(ctx context.Context, s *cluster.Snapshot) (list []meta.Consequence) {
	for _, slot := range provision.Discarded(s, r.Modules) {
		list = append(list, provision.DiscardConsequence(s.Tenant, slot))
	}
	if s.Tenant.Deleting() {
		return append(list, cluster.Consequences(s.Machines, s.Machines, nil)...)
	}
	leaving := allocate.Surplus(s, r.Modules)
	reboots := r.updater.Reboots(ctx, allocate.WithSettings(s))
	for _, m := range s.Machines {
		if m.Spec.Restart.Pending() {
			reboots[m.Name] = "has a pending restart"
		}
	}
	list = append(list, cluster.Consequences(s.Machines, leaving, reboots)...)
	if s.Restore != nil {
		for _, m := range cluster.Filter(s.ControlPlane(), func(m *cloud.Machine) bool { return !slices.Contains(leaving, m) }) {
			list = append(list, cluster.Consequence(m, meta.EffectWipe, cloud.RestoreLoss(s.Restore, m)))
		}
	}
	return list
}

// resolveDoubt asks the operator about a tenant whose machines do not confirm that the database is current.
func (r *tenantReconciler) resolveDoubt(ctx context.Context, s *cluster.Snapshot, doubt *rollback.UnverifiedError) (cluster.Result, error) {
	finding := doubtFinding(s, doubt)
	if finding.Type == meta.DifferenceMissing {
		if err := r.checkForgettable(ctx, s.Tenant); err != nil {
			finding.Accept = meta.Outcome{Refusal: err.Error()}
		}
	}
	finding.Enforce.Consequences = r.consequencesOfResuming(ctx, s)
	resolution, err := r.resolve(ctx, s, finding, func(tx store.Tx, current *cluster.Snapshot, resolution meta.Resolution) error {
		if resolution == meta.ResolutionAccept {
			return forgetTenant(tx, current)
		}
		return nil
	})
	if resolution == meta.ResolutionEnforce {
		if err := snapshots.Keep(ctx, r.Store, r.Archive, s.Tenant, r.started); err != nil {
			return cluster.Result{}, err
		}
		r.rollback.Trust(s.Tenant)
	}
	if resolution != "" {
		return cluster.Result{After: cluster.Immediately}, nil
	}
	return cluster.NotApplied(cloudv1.ReasonUnverified, finding.Message+"; "+differences.Hint(finding.Object), r.Timing.ProbeInterval), err
}

// checkForgettable returns why a tenant whose machines have left it must not be deleted as a mere
// correction of the database.
func (r *tenantReconciler) checkForgettable(ctx context.Context, t *cloud.Tenant) error {
	if r.CheckProtection != nil {
		deletion := meta.Consequence{Effect: meta.EffectDelete, Kind: "Tenant", Name: t.Name}
		if err := r.Store.View(ctx, func(reader store.Reader) error { return r.CheckProtection(reader, deletion) }); err != nil {
			return err
		}
	}
	if t.Deleting() {
		return nil
	}
	// A deletion after the backup would have erased the snapshots. The cluster may instead have moved to
	// other machines, or need its snapshots to be restored.
	remedy := fmt.Sprintf(`to give it up, run "freehold delete tenant %s --keep-cluster"`, t.Name)
	keys, err := snapshots.StoredKeys(ctx, r.Archive, t)
	if err != nil {
		r.Logger.WarnContext(ctx, "cannot list etcd snapshots in the blob store", "tenant", t.Name, "error", err)
		return cloud.Refusedf("the tenant may still have etcd snapshots, but the blob store cannot be read; repair that or, %s", remedy)
	}
	if len(keys) > 0 {
		return cloud.Refusedf("the blob store still has the tenant's etcd snapshots, so it may not have been deleted; "+
			"if its machines have lost their disks, enforce the database, and then %s; %s", cloud.RestoreRemedy(t.Name), remedy)
	}
	return nil
}

// doubtFinding describes an unverified tenant, except for the consequences of enforcing it.
func doubtFinding(s *cluster.Snapshot, doubt *rollback.UnverifiedError) meta.Finding {
	f := meta.Finding{Object: tenantReference(s.Tenant.Name)}
	addFields := func(machines []*cloud.Machine, observed string) {
		for _, m := range machines {
			f.Fields = append(f.Fields, meta.FieldDifference{Field: "machine " + cluster.Slot(m), Stored: "member", Observed: observed})
		}
	}
	addFields(doubt.Left, "reset, or in another tenant")
	addFields(doubt.Foreign, "running with another CA")
	addFields(doubt.Silent, "unreachable")
	f.Enforce.Description = "trust the database: install the machines that were reset, and carry out the pending changes, removals and restores"
	if s.Tenant.Deleting() {
		f.Enforce.Description = "trust the database, and finish deleting the tenant"
	}
	if !s.Tenant.Deleting() && slices.ContainsFunc(doubt.Foreign, cluster.IsControlPlane) {
		f.Type = meta.DifferenceUnverified
		f.Message = "the control plane has certificates of another CA; the tenant's Talos CA may have been rotated, or its machines reused; " +
			"after a rotation, " + cloud.AdoptTalosRemedy(s.Tenant.Name)
		f.Accept.Refusal = fmt.Sprintf(`the cluster may still be running; if the CA was rotated, %s, or restore a later backup; `+
			`otherwise export the etcd snapshots that you need, and run "freehold delete tenant %s --keep-cluster"`,
			cloud.AdoptTalosRemedy(s.Tenant.Name), s.Tenant.Name)
		return f
	}
	controlPlaneMayRun := slices.ContainsFunc(slices.Concat(doubt.Silent, doubt.Leaving), cluster.IsControlPlane)
	if len(doubt.Left)+len(doubt.Foreign) == 0 || controlPlaneMayRun {
		f.Type = meta.DifferenceUnverified
		f.Message = "the cluster has not confirmed that the server's database is current, so the tenant is left alone until it does"
		f.Accept.Refusal = "the cluster cannot be read; start its control plane, enforce the database if that is lost, " +
			"or delete the tenant if it was deleted after the backup"
		return f
	}
	f.Type = meta.DifferenceMissing
	f.Message = "the tenant's machines no longer run its cluster; it may have been deleted after the server's database was backed up or copied"
	f.Accept.Description = "delete the tenant without changing any machine"
	f.Accept.Consequences = []meta.Consequence{{
		Effect: meta.EffectAbandon, Kind: "Tenant", Name: s.Tenant.Name, Message: "it is deleted, and its secrets and etcd snapshots are erased",
	}}
	for _, m := range cluster.Filter(s.Machines, cluster.Provisioned) {
		f.Accept.Consequences = append(f.Accept.Consequences, cluster.Consequence(m, meta.EffectAbandon, "is forgotten, and its instance is not destroyed"))
	}
	return f
}

// forgetTenant deletes a tenant without contacting its machines. Those in maintenance mode return to the pool.
func forgetTenant(tx store.Tx, s *cluster.Snapshot) error {
	for _, m := range s.Machines {
		if m.Status.Connected && m.Status.Maintenance && !cluster.Provisioned(m) {
			if err := removal.Forget(tx, s, m); err != nil {
				return err
			}
		}
	}
	t := s.Tenant
	t.Annotations = labels.Merge(t.Annotations, labels.Set{cloudv1.AnnotationKeepCluster: "true"})
	if err := cloud.Tenants.Update(tx, t); err != nil {
		return fmt.Errorf("mark tenant %s to keep its machines: %w", t.Name, err)
	}
	if _, err := tx.Delete(cloud.Tenants.Kind.Name, t.Name, 0); err != nil {
		return fmt.Errorf("delete tenant %s: %w", t.Name, err)
	}
	return nil
}
