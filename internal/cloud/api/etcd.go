package api

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/etcdarchive"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

type (
	snapshotChange = resource.Change[cloudv1.EtcdSnapshotSpec, cloudv1.EtcdSnapshotStatus]
	restoreChange  = resource.Change[cloudv1.EtcdRestoreSpec, cloudv1.EtcdRestoreStatus]
)

const (
	snapshotDataPath = tenantPath + "/etcd-snapshots/{id}/data"
	downloadTimeout  = time.Hour
)

var messageColumn = meta.Column{Name: "MESSAGE", JSONPath: "{.status.conditions[0].message}"}

// EtcdSnapshots defines the EtcdSnapshot kind.
func EtcdSnapshots() *resource.Definition[cloudv1.EtcdSnapshotSpec, cloudv1.EtcdSnapshotStatus] {
	return &resource.Definition[cloudv1.EtcdSnapshotSpec, cloudv1.EtcdSnapshotStatus]{
		Info: &resource.Info{
			Kind: "EtcdSnapshot", Singular: "etcd-snapshot", Plural: "etcd-snapshots",
			Description: "An etcd snapshot is an encrypted copy of a tenant's Kubernetes objects.",
			Loss:        "the cluster can no longer be restored from it",
			Storage:     cloud.EtcdSnapshots.Kind,
			Manifests:   meta.ManifestRules{Reason: "they are data; applying one would take a new snapshot"},
			Parent:      TenantInfo,
			ParentLabel: cloudv1.LabelTenant,
			Verbs:       []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate, meta.VerbUpdate, meta.VerbPatch, meta.VerbDelete},
			NewestFirst: true,
			Finalizers:  []string{cloudv1.FinalizerSnapshotData},
			Health:      summary.Rules{cloudv1.ReasonBlobMissing: meta.HealthFailing, cloudv1.ReasonBlobDamaged: meta.HealthFailing},
			Columns: []meta.Column{
				{Name: "PHASE", JSONPath: "{.status.phase}"},
				{Name: "TRIGGER", JSONPath: "{.status.trigger}"},
				{Name: "TAKEN", JSONPath: "{.status.takenAt}", Format: meta.FormatTime},
				{Name: "SIZE", JSONPath: "{.status.size}", Format: meta.FormatBytes},
				{Name: "KUBERNETES", JSONPath: "{.status.kubernetesVersion}"},
				messageColumn,
			},
		},
		GenerateName: func(c *snapshotChange) (string, error) {
			return cloud.TimestampedName(c.Tx, cloud.EtcdSnapshots.Kind, c.Parent, string(cloudv1.TriggerManual), time.Now()), nil
		},
		Default: func(_ context.Context, c *snapshotChange) error {
			t, err := cloud.Tenants.Get(c.Tx, c.Parent)
			if err == nil && c.Old == nil {
				c.New.Status = cloud.NewEtcdSnapshot(t, c.Name, cloudv1.TriggerManual, time.Now()).Status
			}
			return err
		},
		BeforeDelete: func(_ context.Context, c *snapshotChange) error {
			r, err := cloud.ActiveRestore(c.Tx, c.Parent)
			if r != nil && r.Spec.Snapshot == c.Name {
				return rest.Conflict("etcd snapshot %q is being restored; wait for etcd restore %q, or delete it", c.Name, r.Name)
			}
			return err
		},
		Derive: func(s *cloudv1.EtcdSnapshot) { s.Status.ObservedGeneration = s.Metadata.Generation },
	}
}

// ControlPlanes observes the control plane of the named tenant.
type ControlPlanes interface {
	EtcdHasQuorum(ctx context.Context, tenant string) bool
	// VolumesAtRisk returns the volumes that a restore would erase on the reachable machines.
	VolumesAtRisk(ctx context.Context, tenant string) []cloudv1.MachineVolumes
}

// EtcdRestores defines the EtcdRestore kind. It calls observer only while admitting a restore.
func EtcdRestores(observer func() ControlPlanes) resource.Kind {
	return &resource.Definition[cloudv1.EtcdRestoreSpec, cloudv1.EtcdRestoreStatus]{
		Info: &resource.Info{
			Kind: "EtcdRestore", Singular: "etcd-restore", Plural: "etcd-restores",
			Description: "An etcd restore replaces a tenant's etcd data with a snapshot. Deleting it cancels it.",
			Loss:        "it is canceled if it has not finished",
			Storage:     cloud.EtcdRestores.Kind,
			Manifests:   meta.ManifestRules{Reason: "they are one-time requests"},
			Parent:      TenantInfo,
			ParentLabel: cloudv1.LabelTenant,
			Verbs:       []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate, meta.VerbDelete},
			WriteRole:   rest.Admin,
			NewestFirst: true, NoFinalizers: true, WriteOnLeader: true,
			Columns: []meta.Column{{Name: "PHASE", JSONPath: "{.status.phase}"}, {Name: "SNAPSHOT", JSONPath: "{.spec.snapshot}"}, messageColumn},
		},
		GenerateName: func(c *restoreChange) (string, error) {
			return cloud.TimestampedName(c.Tx, cloud.EtcdRestores.Kind, c.Parent, "restore", time.Now()), nil
		},
		Default: func(ctx context.Context, c *restoreChange) error {
			if err := admitRestore(c); err != nil {
				return err
			}
			return checkRestoreLosses(ctx, c, observer())
		},
		AfterWrite: func(_ context.Context, c *restoreChange) error {
			if c.Removed {
				return nil
			}
			return cloud.InvalidateReady(audit.Unrecorded(c.Tx.Tx), c.Parent)
		},
		Consequences: restoreConsequences,
		SkipCascade:  true, // The wiped machines keep their VMs and config patches.
		Derive:       func(r *cloudv1.EtcdRestore) { r.Status.ObservedGeneration = r.Metadata.Generation },
	}
}

// restoreConsequences lists the control-plane machines that a new restore wipes.
func restoreConsequences(c *restoreChange) (list []meta.Consequence, _ error) {
	if c.Old != nil {
		return nil, nil
	}
	machines, _, err := cloud.Machines.List(c.Tx, store.Query{Index: "tenant", Value: c.Parent})
	if err != nil {
		return nil, fmt.Errorf("list the machines of tenant %q: %w", c.Parent, err)
	}
	tenant, err := cloud.Tenants.Get(c.Tx, c.Parent)
	if err != nil {
		return nil, fmt.Errorf("read tenant %q: %w", c.Parent, err)
	}
	for _, m := range machines {
		if cloudv1.Role(m.Labels[cloudv1.LabelRole]) != cloudv1.RoleControlPlane {
			continue
		}
		message := "it " + cloud.RestoreLoss(c.New, m)
		if len(list) == 0 {
			message += restoreSideEffects(tenant)
		}
		list = append(list, meta.Consequence{Effect: meta.EffectWipe, Kind: "Machine", Parent: c.Parent, Name: m.Name, DisplayName: cloud.DisplayName(m), Message: message})
	}
	return list, nil
}

// restoreSideEffects describes what a restore does to a tenant's add-ons and local volumes, as clauses to append.
func restoreSideEffects(tenant *cloud.Tenant) (clauses string) {
	if len(tenant.Spec.Addons) > 0 {
		clauses += "; add-ons that are newer than the snapshot are installed again, with new passwords and empty volumes, " +
			"and those upgraded since then start their old version and repeat the upgrade"
	}
	if tenant.Spec.Plugins.CSI.Type == cloud.CSILocalPath {
		clauses += "; local volumes that are newer than the snapshot lose their claims, and their data stays in /var/mnt/" +
			cloudv1.LocalVolume + " until you delete it"
	}
	return clauses
}

// checkRestoreLosses refuses a restore that would destroy data whose loss its spec does not accept.
// It records the volumes that the acceptance covers.
func checkRestoreLosses(ctx context.Context, c *restoreChange, observer ControlPlanes) error {
	spec := c.New.Spec
	if !spec.Force && resource.Compute(c.Tx, "quorum", func() bool { return observer.EtcdHasQuorum(ctx, c.Parent) }) {
		return rest.Conflict("etcd of tenant %q has quorum, and a restore would discard its data; to restore anyway, set spec.force (--force)", c.Parent)
	}
	atRisk := resource.Compute(c.Tx, "volumes", func() []cloudv1.MachineVolumes { return observer.VolumesAtRisk(ctx, c.Parent) })
	if spec.AcceptVolumeLoss {
		c.New.Status.AcceptedLoss = atRisk
		return nil
	}
	// A machine that cannot list its volumes may only be booting, so the restore waits for it.
	if slices.ContainsFunc(atRisk, func(v cloudv1.MachineVolumes) bool { return len(v.Paths) > 0 }) {
		return rest.Conflict("%s", cloud.VolumeLossRefusal(atRisk))
	}
	return nil
}

// admitRestore checks that a new restore can start, and sets its spec.snapshot and initial status.
func admitRestore(c *restoreChange) error {
	t, errTenant := cloud.Tenants.Get(c.Tx, c.Parent)
	active, errActive := cloud.ActiveRestore(c.Tx, c.Parent)
	snapshots, err := cloud.ListEtcdSnapshots(c.Tx, c.Parent)
	if err := errors.Join(errTenant, errActive, err); err != nil {
		return err
	}
	spec := &c.New.Spec
	doubt := doubtAboutDefault(t, snapshots)
	snapshots = slices.DeleteFunc(snapshots, func(s *cloud.EtcdSnapshot) bool { return !cloud.Restorable(t, s) })
	i := slices.IndexFunc(snapshots, func(s *cloud.EtcdSnapshot) bool {
		return spec.Snapshot == "" || s.Name == cloud.SubName(c.Parent, spec.Snapshot)
	})
	switch {
	case active != nil:
		return rest.Conflict("%s", restoreInProgress(active))
	case i < 0 && spec.Snapshot == "":
		return rest.Conflict("tenant %q has no ready etcd snapshot; "+
			`if a member survives, take one with "freehold create etcd-snapshot -t %[1]s --wait", or else upload one with --from-file`, c.Parent)
	case spec.Snapshot == "" && len(snapshots) > 1 && snapshots[i].Status.Trigger == cloudv1.TriggerUpload:
		return rest.Conflict("the latest etcd snapshot of tenant %q was uploaded, so its age is unknown; choose one with spec.snapshot (--snapshot)", c.Parent)
	case spec.Snapshot == "" && len(snapshots) > 1 && snapshots[i].Status.WithoutQuorum:
		return ambiguousSurvivor(c.Tx, snapshots[0], snapshots[1])
	case spec.Snapshot == "" && doubt != "":
		return rest.Conflict("%s; choose one with spec.snapshot (--snapshot)", doubt)
	case i < 0:
		return resource.Invalid(field.Invalid(field.NewPath("spec", "snapshot"), resource.Truncate(spec.Snapshot), "must name a ready etcd snapshot of this tenant"))
	}
	_, spec.Snapshot = cloud.SplitName(snapshots[i].Name)
	c.New.Status.Phase = cloudv1.RestoreVerifying
	cloud.SetProgress(&c.New.Status.Readiness, false, false, "Restoring", "verifying the snapshot")
	return nil
}

// doubtAboutDefault returns why the newest ready snapshot in list, which is sorted newest first, may lack
// data that another has, or "".
func doubtAboutDefault(t *cloud.Tenant, list []*cloud.EtcdSnapshot) string {
	newest := slices.IndexFunc(list, func(s *cloud.EtcdSnapshot) bool { return cloud.Restorable(t, s) })
	if newest < 0 {
		return ""
	}
	for i, s := range list {
		_, name := cloud.SplitName(s.Name)
		switch {
		case s.Deleting() || !cloud.OwnsSnapshot(t, s):
		case i < newest && s.Status.Phase == cloudv1.SnapshotMissing:
			return fmt.Sprintf("etcd snapshot %q is missing, and the ready ones are older", name)
		case i > newest && s.Status.Final && !list[newest].Status.Final:
			return fmt.Sprintf("etcd snapshot %q is the last of a deleted control plane, and the newer ones may be of an empty cluster", name)
		}
	}
	return ""
}

// ambiguousSurvivor refuses to choose between the copy of a survivor's database and the snapshot before it.
func ambiguousSurvivor(r store.Reader, survivor, previous *cloud.EtcdSnapshot) error {
	_, survivorName := cloud.SplitName(survivor.Name)
	_, previousName := cloud.SplitName(previous.Name)
	return rest.Conflict("the latest etcd snapshot, %q, was copied from machine %s without a quorum; "+
		"it has the newest data only if that machine was still a working member at %s, when %q was taken; choose one with spec.snapshot (--snapshot)",
		survivorName, displayNameOf(r, survivor.Status.Machine), previous.Status.TakenAt.Format(time.RFC3339), previousName)
}

// snapshotData serves the contents of etcd snapshots.
type snapshotData struct {
	Store     store.Store
	Snapshots *etcdarchive.Archive
	Caller    func(context.Context) string
}

type snapshotPath struct {
	TenantPath
	ID string `path:"id" doc:"The snapshot's name."`
}

// RegisterSnapshotData adds the routes that download and upload the data of etcd snapshots.
func RegisterSnapshotData(a *rest.API, db store.Store, archive *etcdarchive.Archive, caller func(context.Context) string) {
	s := &snapshotData{Store: db, Snapshots: archive, Caller: caller}
	s.registerUpload(a)
	rest.Register(a, rest.Operation{
		Method: http.MethodGet, Path: snapshotDataPath, ID: "download-etcd-snapshot", Access: rest.Admin,
		Summary: "Download an etcd snapshot", Tags: []string{"Tenants"}, Produces: "application/octet-stream", MaxDuration: downloadTimeout,
		Description: "Returns the decrypted snapshot, for talosctl bootstrap --recover-from. Every request is audited.",
	}, s.downloadSnapshot)
}

func (s *snapshotData) downloadSnapshot(ctx context.Context, in *snapshotPath) (*rest.Stream, error) {
	var snapshot *cloud.EtcdSnapshot
	err := s.Store.Update(ctx, func(tx store.Tx) (err error) {
		if snapshot, err = EtcdSnapshots().Get(tx, resource.Ref{Parent: in.Name, Name: in.ID}); err != nil {
			return err
		}
		if snapshot.Status.Phase != cloudv1.SnapshotReady || snapshot.Deleting() {
			return rest.Conflict("etcd snapshot %q is not ready", in.ID)
		}
		entry := audit.NewEntry(ctx, s.Caller(ctx))
		entry.Time = time.Now().UTC()
		entry.Action = "download-etcd-snapshot"
		entry.Kind = cloud.EtcdSnapshots.Kind.Name
		entry.Name = snapshot.Name
		entry.UID = snapshot.UID
		return audit.Append(tx, entry)
	})
	if err != nil {
		return nil, err
	}
	data, err := s.Snapshots.Open(ctx, snapshot.Status.Key)
	if err != nil {
		return nil, rest.Unavailable("read etcd snapshot %q: %s", in.ID, err)
	}
	return rest.Download(in.Name+"-"+in.ID+".snapshot", snapshot.Status.Size, data), nil
}

// restoreInProgress describes an active restore that conflicts with a request.
func restoreInProgress(r *cloud.EtcdRestore) string {
	tenant, name := cloud.SplitName(r.Name)
	return fmt.Sprintf(`etcd restore %q is in progress; wait for it, or cancel it with "freehold delete etcd-restore %[1]s -t %s"`, name, tenant)
}
