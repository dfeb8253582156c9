// Package restore replaces a tenant's etcd data with a snapshot. It verifies the snapshot, wipes
// the etcd data of every control-plane machine, and starts a new cluster from the snapshot on one of
// them. The others then join by themselves. It wipes no machine that holds volumes, unless the
// restore accepts their loss.
//
// Inputs: the tenant's active EtcdRestore, the blob store, and live observations of the machines.
//
// Outputs: requests to machines; the status of the EtcdRestore; updates of the bootstrap record;
// requests to repeat the manifest updates and uncordons that the snapshot predates.
// Other controllers make way for a restore; see [cloud.DiscardsEtcd].
package restore

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/controller/drain"
	"freehold.dev/freehold/internal/cloud/controller/join"
	"freehold.dev/freehold/internal/cloud/controller/manifest"
	"freehold.dev/freehold/internal/cloud/controller/snapshots"
	"freehold.dev/freehold/internal/cloud/etcdarchive"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// retryDelay is how long to wait before retrying a failed step.
	retryDelay = 5 * time.Second
	// forceTTL is how long after its creation a restore may wipe a cluster that has quorum. An older
	// one may come from a server backup, and have completed long ago.
	forceTTL = time.Hour
)

var (
	errCanceled  = errors.New("the restore was canceled")
	errUnusable  = errors.New("the snapshot cannot be used")
	errHasQuorum = errors.New("etcd has quorum, so nothing was wiped; to restore anyway, use --force")
)

// Reconciler is keyed by tenant name. All exported fields are required.
type Reconciler struct {
	Store   store.Store
	Access  *access.Cache
	Archive *etcdarchive.Archive
	Logger  *slog.Logger
	Timing  cluster.Timing
	// HasQuorum reports whether the tenant's etcd works, even if only on machines that the database lacks.
	HasQuorum func(context.Context, *cluster.Snapshot) (bool, error)

	// retryAt maps tenant names to the time of the next attempt after a failure. Without it, the status
	// write that reports the failure would wake the Reconciler and cause an immediate retry.
	retryAt sync.Map
}

// Sources returns what wakes the Reconciler. It polls while a restore is active.
func Sources() []reconcile.Source {
	return []reconcile.Source{
		{Query: store.Query{Kind: cloud.EtcdRestores.Kind.Name}, Keys: cluster.ParentKey},
		{Query: store.Query{Kind: cloud.Tenants.Kind.Name}, Keys: func(e store.Event) []string {
			if e.Object.DeletionTimestamp == nil && e.Type != store.Deleted {
				return nil
			}
			return []string{e.Object.Name}
		}},
	}
}

// Reconcile advances the restore of one tenant.
func (r *Reconciler) Reconcile(ctx context.Context, tenant string) (reconcile.Result, error) {
	s, err := cluster.Load(ctx, r.Store, tenant)
	switch {
	case errors.Is(err, store.ErrNotFound) || (err == nil && s.Tenant.Deleting()):
		return reconcile.Result{}, r.deleteAll(ctx, tenant)
	case err != nil || s.Restore == nil:
		return reconcile.Result{}, err
	}
	if at, ok := r.retryAt.Load(tenant); ok && time.Now().Before(at.(time.Time)) {
		return reconcile.Result{After: r.Timing.FastProbeInterval}, nil
	}
	r.retryAt.Delete(tenant)
	err = r.step(ctx, s)
	if errors.Is(err, errUnusable) {
		err = r.report(ctx, s, cloudv1.RestoreFailed, fmt.Sprintf("%v; restore another snapshot", err))
	} else if errors.Is(err, errHasQuorum) {
		err = r.report(ctx, s, cloudv1.RestoreFailed, err.Error())
	}
	switch {
	case err == nil || errors.Is(err, errCanceled):
		return reconcile.Result{After: r.Timing.FastProbeInterval}, nil
	case ctx.Err() != nil:
		return reconcile.Result{}, err
	case !errors.Is(err, cluster.ErrPaused):
		r.Logger.WarnContext(ctx, "etcd restore step failed", "tenant", tenant, "error", err)
		r.retryAt.Store(tenant, time.Now().Add(retryDelay))
	}
	if err = r.report(ctx, s, "", err.Error()); errors.Is(err, errCanceled) {
		err = nil
	}
	return reconcile.Result{After: retryDelay}, err
}

// deleteAll deletes the EtcdRestore objects of a tenant that is gone or is being deleted.
func (r *Reconciler) deleteAll(ctx context.Context, tenant string) error {
	return r.Store.Update(ctx, func(tx store.Tx) error {
		t, err := cloud.Tenants.Get(tx, tenant)
		if err == nil && !t.Deleting() {
			return nil // A new tenant has taken the name.
		}
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			return err
		}
		list, _, err := cloud.EtcdRestores.List(tx, store.Query{Prefix: cloud.SubName(tenant, "")})
		for _, restore := range list {
			if _, err := tx.Delete(cloud.EtcdRestores.Kind.Name, restore.Name, 0); err != nil {
				return err
			}
		}
		return err
	})
}

func (r *Reconciler) step(ctx context.Context, s *cluster.Snapshot) error {
	if s.Paused() {
		return cluster.ErrPaused
	}
	phase := s.Restore.Status.Phase
	if phase == cloudv1.RestoreVerifying {
		if err := r.verify(ctx, s); err != nil {
			return err
		}
	}
	// Machines that were thought lost may have returned since the request. Fail at once then, instead of
	// waiting for the others.
	etcd := disruption.QueryEtcd(ctx, r.Access, s.ControlPlane())
	untouched := phase == cloudv1.RestoreVerifying || phase == cloudv1.RestorePreparing
	if untouched && !s.Restore.Spec.Force && len(etcd.Healthy()) > 0 {
		return errHasQuorum
	}
	if phase == cloudv1.RestoreVerifying {
		return r.report(ctx, s, cloudv1.RestorePreparing, "inspecting the control-plane machines")
	}
	members := r.observe(ctx, s, etcd)
	switch d := decide(members, s.Restore.Status.Recovery, time.Now(), r.Timing.MachineTimeout); {
	case d.done:
		return r.finish(ctx, s)
	case d.recover != nil:
		return r.recover(ctx, s, d.recover)
	case len(d.wipe) > 0 && len(etcd.Healthy()) > 0 && time.Since(s.Restore.CreatedAt) > forceTTL:
		return r.report(ctx, s, cloudv1.RestoreFailed, "etcd has quorum, and this restore is more than an hour old; to restore anyway, request it again with --force")
	case len(d.wipe) > 0:
		return r.wipe(ctx, s, d.wipe)
	default:
		return r.report(ctx, s, "", d.wait)
	}
}

// verify checks that the snapshot is intact and, if a user uploaded it, that it is this cluster's.
func (r *Reconciler) verify(ctx context.Context, s *cluster.Snapshot) error {
	err := r.read(ctx, s, "verified", func(ctx context.Context, snapshot *cloud.EtcdSnapshot, data io.Reader) error {
		if snapshot.Status.Trigger != cloudv1.TriggerUpload {
			_, err := io.Copy(io.Discard, data)
			return err
		}
		secrets, _, err := r.Access.TalosCredentials(ctx, s.Tenant.Name)
		if err != nil {
			return fmt.Errorf("load the tenant's secrets: %w", err)
		}
		return etcdarchive.CheckOrigin(data, secrets.Bundle().Secrets.BootstrapToken)
	})
	if err != nil {
		return fmt.Errorf("%w; nothing was wiped", err)
	}
	return nil
}

func (r *Reconciler) observe(ctx context.Context, s *cluster.Snapshot, etcd disruption.Etcd) (members []*member) {
	for _, m := range s.ControlPlane() {
		if mayHoldData(s, m) {
			members = append(members, &member{machine: m, atEndpoint: s.AtEndpoint(m), healthy: etcd.Voting(m)})
		}
	}
	wiping := s.Restore.Status.Phase == cloudv1.RestoreWiping
	cluster.ForEach(members, func(_ int, o *member) {
		switch m := o.machine; {
		case cluster.Installing(m) || (m.Status.Connected && m.Status.Maintenance):
			o.problem = "is being installed"
		case cluster.Disconnected(m) && wiping && time.Since(*m.Status.DisconnectedAt) < r.Timing.MachineTimeout:
			o.problem = "is rebooting"
		case cluster.Disconnected(m):
			o.problem = "is unreachable; " + cluster.ForceRemedy(m)
		case !s.Retained(m) && s.Restore.Status.Phase == cloudv1.RestorePreparing:
			// Do not wait for the removal, because it needs a quorum until wiping starts.
			o.Data = true
		case !s.Retained(m):
			o.problem = "is being removed"
		default:
			err := r.Access.Call(ctx, m, func(c *machineapi.Client) error {
				boot, err := c.Boot(ctx)
				if err != nil || boot.Stage == cloudv1.StageStopping {
					o.problem = "is rebooting"
					return err
				}
				o.bootID = boot.ID
				o.EtcdFiles, err = c.EtcdFiles(ctx)
				return err
			})
			if err != nil {
				o.problem = "cannot be inspected yet: " + access.Cause(err)
			}
		}
	})
	return members
}

func (r *Reconciler) wipe(ctx context.Context, s *cluster.Snapshot, machines []*cloud.Machine) error {
	if s.Restore.Status.Phase == cloudv1.RestorePreparing {
		// The wait for the machines may have been long, so verify the snapshot again.
		if err := r.verify(ctx, s); err != nil {
			return err
		}
	}
	if m := cluster.Find(machines, func(m *cloud.Machine) bool { return meta.Protected(m.Annotations) }); m != nil {
		return fmt.Errorf("%s is protected; remove its annotation %s, or cancel the restore", cluster.Describe(m), meta.AnnotationProtected)
	}
	atRisk, errUnreachable := VolumesAtRisk(ctx, r.Access, machines)
	atRisk, errUnlisted := unaccepted(atRisk, s.Restore.Status.AcceptedLoss)
	if len(atRisk) > 0 {
		return r.report(ctx, s, cloudv1.RestoreFailed, cloud.VolumeLossRefusal(atRisk))
	}
	if err := errors.Join(errUnreachable, errUnlisted); err != nil {
		return err
	}
	// The checks above are slow, so etcd may have regained quorum during them.
	if err := r.checkQuorumLost(ctx, s); err != nil {
		return err
	}
	var names []string
	for _, m := range machines {
		names = append(names, cluster.Describe(m))
	}
	err := r.proceed(ctx, s, cloudv1.RestoreWiping, "wiping the etcd data of "+cluster.Summarize(names), cloudv1.EtcdRecovery{})
	if err != nil {
		return err
	}
	for _, m := range machines {
		r.Logger.InfoContext(ctx, "wiping etcd data for a restore", "tenant", s.Tenant.Name, "machine", m.Name)
		err = errors.Join(err, r.Access.Call(ctx, m, func(c *machineapi.Client) error { return c.WipeEphemeral(ctx) }))
	}
	return err
}

// checkQuorumLost returns errHasQuorum if the first change of a restore without force would destroy a
// working cluster, or start a second one beside it.
func (r *Reconciler) checkQuorumLost(ctx context.Context, s *cluster.Snapshot) error {
	if s.Restore.Status.Phase != cloudv1.RestorePreparing || s.Restore.Spec.Force {
		return nil
	}
	hasQuorum, err := r.HasQuorum(ctx, s)
	if hasQuorum {
		return errHasQuorum
	}
	return err
}

// recover uploads the snapshot and starts etcd from it over one connection, and so within one boot.
func (r *Reconciler) recover(ctx context.Context, s *cluster.Snapshot, m *member) error {
	if err := r.checkQuorumLost(ctx, s); err != nil {
		return err
	}
	name := cluster.Describe(m.machine)
	return r.Access.Call(ctx, m.machine, func(c *machineapi.Client) error {
		upload := func(ctx context.Context, _ *cloud.EtcdSnapshot, data io.Reader) error {
			advanced, err := etcdarchive.AdvanceRevision(data, time.Now(), func(cause error) {
				r.Logger.WarnContext(ctx, "cannot advance etcd's revision; restart the workers after the restore", "tenant", s.Tenant.Name, "error", cause)
			})
			if err != nil {
				return fmt.Errorf("advance the revision: %w", err)
			}
			return c.EtcdUpload(ctx, advanced)
		}
		if err := r.read(ctx, s, "uploaded", upload); err != nil {
			return err
		}
		attempt := cloudv1.EtcdRecovery{Machine: m.machine.Name, BootID: m.bootID, UploadedAt: time.Now().UTC()}
		message := "starting etcd from the snapshot on " + name
		if err := r.proceed(ctx, s, cloudv1.RestoreRecovering, message, attempt); err != nil {
			return err
		}
		r.Logger.InfoContext(ctx, "recovering etcd", "tenant", s.Tenant.Name, "machine", m.machine.Name, "snapshot", s.Restore.Spec.Snapshot)
		if err := c.EtcdRecover(ctx); err != nil {
			return err
		}
		attempt.Accepted = true
		return r.proceed(ctx, s, cloudv1.RestoreRecovering, message, attempt)
	})
}

// finish restarts the workers' kubelets and marks the restore as done. A kubelet whose Node is not
// in the snapshot registers it only at startup.
func (r *Reconciler) finish(ctx context.Context, s *cluster.Snapshot) error {
	workers := cluster.Filter(s.Machines, func(m *cloud.Machine) bool {
		return m.Status.Role == cloudv1.RoleWorker && m.Status.Connected && s.Retained(m)
	})
	cluster.ForEach(workers, func(_ int, m *cloud.Machine) {
		if err := r.Access.Call(ctx, m, func(c *machineapi.Client) error { return c.RestartKubelet(ctx) }); err != nil {
			r.Logger.WarnContext(ctx, "cannot restart the kubelet after a restore", "tenant", s.Tenant.Name, "machine", m.Name, "error", err)
		}
	})
	return r.report(ctx, s, cloudv1.RestoreDone, "")
}

// read passes the decrypted snapshot to f, and reports the progress. It returns errUnusable if the
// snapshot is missing, corrupt or another cluster's.
func (r *Reconciler) read(ctx context.Context, s *cluster.Snapshot, verb string, f func(context.Context, *cloud.EtcdSnapshot, io.Reader) error) (err error) {
	defer func() {
		badBlob := errors.Is(err, etcdarchive.ErrCorrupt) || errors.Is(err, blob.ErrNotFound)
		if badBlob {
			err = errors.Join(err, r.markMissing(ctx, s, err))
		}
		if badBlob || errors.Is(err, store.ErrNotFound) || errors.Is(err, etcdarchive.ErrForeign) {
			err = fmt.Errorf("%w: %w", errUnusable, err)
		}
	}()
	var snapshot *cloud.EtcdSnapshot
	err = r.Store.View(ctx, func(rd store.Reader) (err error) {
		snapshot, err = cloud.EtcdSnapshots.Get(rd, cloud.SubName(s.Tenant.Name, s.Restore.Spec.Snapshot))
		return err
	})
	if err != nil {
		return err
	}
	return etcdarchive.Transfer(ctx, func(bytes int64) error {
		return r.report(ctx, s, "", fmt.Sprintf("%s %d of %d MiB", verb, bytes>>20, snapshot.Status.Size>>20))
	}, func(ctx context.Context, progress io.Writer) error {
		data, err := r.Archive.Open(ctx, snapshot.Status.Key)
		if err != nil {
			return err
		}
		defer func() { _ = data.Close() }()
		return f(ctx, snapshot, io.TeeReader(data, progress))
	})
}

func (r *Reconciler) markMissing(ctx context.Context, s *cluster.Snapshot, cause error) error {
	return r.Store.Update(ctx, func(tx store.Tx) error {
		snapshot, err := cloud.EtcdSnapshots.Get(tx, cloud.SubName(s.Tenant.Name, s.Restore.Spec.Snapshot))
		if err != nil {
			return fmt.Errorf("mark the snapshot as missing: %w", err)
		}
		snapshots.MarkMissing(snapshot, cause)
		return cloud.EtcdSnapshots.Update(tx, snapshot)
	})
}

// report stores the message and phase of the restore. An empty phase keeps the current one.
func (r *Reconciler) report(ctx context.Context, s *cluster.Snapshot, phase cloudv1.RestorePhase, message string) error {
	return r.update(ctx, s, phase, message, func(store.Tx, *cluster.Snapshot) error { return nil })
}

// proceed records a step before its request is sent to a machine, and marks the cluster as
// bootstrapped. It fails if the restore was canceled or the tenant was paused in the meantime.
func (r *Reconciler) proceed(ctx context.Context, s *cluster.Snapshot, phase cloudv1.RestorePhase, message string, attempt cloudv1.EtcdRecovery) error {
	return r.update(ctx, s, phase, message, func(tx store.Tx, current *cluster.Snapshot) error {
		if current.Paused() {
			return cluster.ErrPaused
		}
		current.Restore.Status.Recovery = attempt
		if phase == cloudv1.RestoreRecovering {
			if err := rewind(tx, current); err != nil {
				return err
			}
		}
		// If the restore is canceled from here on, an empty cluster must not be bootstrapped.
		return join.MarkBootstrapped(tx, current.Tenant.UID)
	})
}

// rewind makes other controllers repeat what they did in Kubernetes after the snapshot was taken.
func rewind(tx store.Tx, s *cluster.Snapshot) error {
	snapshot, err := cloud.EtcdSnapshots.Get(tx, cloud.SubName(s.Tenant.Name, s.Restore.Spec.Snapshot))
	if err != nil {
		return err
	}
	takenAt := snapshot.Status.TakenAt
	if snapshot.Status.Trigger == cloudv1.TriggerUpload {
		takenAt = time.Time{} // It may be of any age.
	}
	if err := manifest.Rewind(tx, s.Tenant.UID, takenAt); err != nil {
		return err
	}
	for _, m := range cluster.Filter(s.Machines, s.Retained) {
		if drain.Recheck(m, time.Now()) {
			if err := cloud.Machines.Update(tx, m); err != nil {
				return err
			}
		}
	}
	return join.MarkRestored(tx, s.Tenant.UID, s.Restore.UID)
}

// update calls f and then stores the phase and message, in one transaction. It returns errCanceled if
// the restore is no longer active.
func (r *Reconciler) update(
	ctx context.Context, s *cluster.Snapshot, phase cloudv1.RestorePhase, message string,
	f func(store.Tx, *cluster.Snapshot) error,
) error {
	return cluster.Update(ctx, r.Store, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		if current.Restore == nil || current.Restore.UID != s.Restore.UID || current.Tenant.Deleting() {
			return errCanceled
		}
		if err := f(tx, current); err != nil {
			return err
		}
		status := &current.Restore.Status
		if phase != "" {
			status.Phase = phase
		}
		reason := "Restoring"
		switch phase {
		case cloudv1.RestoreDone:
			reason = "Restored"
		case cloudv1.RestoreFailed:
			reason = "Failed"
		}
		cloud.SetProgress(&status.Readiness, phase == cloudv1.RestoreDone, phase == cloudv1.RestoreFailed, reason, message)
		return cloud.EtcdRestores.Update(tx, current.Restore)
	})
}
