package cloud

import (
	"cmp"
	"fmt"
	"path"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
)

// EtcdSnapshot is a stored etcd snapshot, named "<tenant>/<name>".
type EtcdSnapshot = store.Resource[cloudv1.EtcdSnapshotSpec, cloudv1.EtcdSnapshotStatus]

// EtcdSnapshots accesses stored etcd snapshots.
var EtcdSnapshots = store.Type[cloudv1.EtcdSnapshotSpec, cloudv1.EtcdSnapshotStatus]{Kind: store.Kind{Name: "etcdsnapshot", Version: 1}}

// EtcdRestore is a stored restore, named "<tenant>/<name>".
type EtcdRestore = store.Resource[cloudv1.EtcdRestoreSpec, cloudv1.EtcdRestoreStatus]

// EtcdRestores accesses stored restores.
var EtcdRestores = store.Type[cloudv1.EtcdRestoreSpec, cloudv1.EtcdRestoreStatus]{Kind: store.Kind{Name: "etcdrestore", Version: 1}}

const (
	timestampLayout      = "20060102-150405"
	minSnapshotInterval  = time.Minute
	maxSnapshotRetention = 1000
	maxListedVolumes     = 50 // of one machine in a message
)

// TimestampedName returns an unused name of the form "<prefix>-<time>" for a child of a tenant.
func TimestampedName(r store.Reader, kind store.Kind, tenant, prefix string, now time.Time) string {
	base := prefix + "-" + now.UTC().Format(timestampLayout)
	name := base
	for suffix := 2; ; suffix++ {
		if _, err := r.Get(kind.Name, SubName(tenant, name)); err != nil {
			return name // Creating the object reports any error other than ErrNotFound.
		}
		name = fmt.Sprintf("%s-%d", base, suffix)
	}
}

// SnapshotRoot is the directory of the blob store that contains each [SnapshotDir].
const SnapshotRoot = "etcd"

// SnapshotDir returns the directory of a tenant's snapshots in the blob store.
func SnapshotDir(t *Tenant) string { return SnapshotRoot + "/" + t.UID }

// OwnsSnapshot reports whether s belongs to t rather than to an earlier tenant of the same name.
func OwnsSnapshot(t *Tenant, s *EtcdSnapshot) bool { return path.Dir(s.Status.Key) == SnapshotDir(t) }

// NewEtcdSnapshot returns a pending snapshot. Its blob key is fixed before any data is written, so
// that every blob has an object. The key encodes everything that [SnapshotFromKey] needs.
func NewEtcdSnapshot(t *Tenant, name string, trigger cloudv1.SnapshotTrigger, now time.Time) *EtcdSnapshot {
	now = now.UTC()
	s := &EtcdSnapshot{Status: cloudv1.EtcdSnapshotStatus{
		Phase: cloudv1.SnapshotPending, Trigger: trigger, TakenAt: now,
		Key: fmt.Sprintf("%s/%s_%s_%s.age", SnapshotDir(t), now.Format(timestampLayout), trigger, name),
	}}
	s.Name = SubName(t.Name, name)
	s.Finalizers = []string{cloudv1.FinalizerSnapshotData}
	s.Labels = map[string]string{cloudv1.LabelTenant: t.Name}
	SetProgress(&s.Status.Readiness, false, false, "Pending", "waiting to be taken")
	return s
}

// SnapshotFromKey rebuilds a pending snapshot of t from its blob key. It returns nil if key is not
// one that [NewEtcdSnapshot] generates for t.
func SnapshotFromKey(t *Tenant, key string) *EtcdSnapshot {
	// The file name is "<time>_<trigger>_<name>.age".
	parts := strings.Split(strings.TrimSuffix(path.Base(key), ".age"), "_")
	at, err := time.Parse(timestampLayout, parts[0])
	if err != nil || len(parts) != 3 || len(validation.IsDNS1123Label(parts[2])) > 0 {
		return nil
	}
	if s := NewEtcdSnapshot(t, parts[2], cloudv1.SnapshotTrigger(parts[1]), at); s.Status.Key == key {
		// The database has lost the snapshot's protection, if it had any, and perhaps a longer retention.
		s.Annotations = map[string]string{meta.AnnotationRecovered: "true"}
		return s
	}
	return nil
}

// SetProgress sets the conditions of a snapshot or restore. A failure is final, so it also sets
// Stalled, which tells clients to stop waiting.
func SetProgress(r *meta.Readiness, ready, failed bool, reason, message string) {
	c := meta.Condition{Type: meta.ConditionReady, Status: meta.ConditionFalse, Reason: reason, Message: message}
	if ready {
		c.Status = meta.ConditionTrue
	}
	meta.SetCondition(&r.Conditions, c, time.Now().UTC())
	if failed {
		c.Type = meta.ConditionStalled
		c.Status = meta.ConditionTrue
		meta.SetCondition(&r.Conditions, c, time.Now().UTC())
	}
}

// ListEtcdSnapshots returns the snapshots under a tenant's name, newest first.
func ListEtcdSnapshots(r store.Reader, tenant string) ([]*EtcdSnapshot, error) {
	list, _, err := EtcdSnapshots.List(r, store.Query{Prefix: SubName(tenant, "")})
	slices.SortStableFunc(list, func(a, b *EtcdSnapshot) int { return b.Status.TakenAt.Compare(a.Status.TakenAt) })
	return list, err
}

// Restorable reports whether s is a complete snapshot of t that is not being deleted.
func Restorable(t *Tenant, s *EtcdSnapshot) bool {
	return s.Status.Phase == cloudv1.SnapshotReady && !s.Deleting() && OwnsSnapshot(t, s)
}

// ActiveRestore returns the tenant's restore that has not ended, or nil.
func ActiveRestore(r store.Reader, tenant string) (*EtcdRestore, error) {
	list, _, err := EtcdRestores.List(r, store.Query{Prefix: SubName(tenant, "")})
	if i := slices.IndexFunc(list, func(r *EtcdRestore) bool { return !r.Status.Phase.Ended() }); i >= 0 {
		return list[i], nil
	}
	return nil, err
}

// DiscardsEtcd reports whether an active restore, which may be nil, has verified its snapshot. The
// tenant's etcd membership then no longer blocks the replacement of lost machines.
func DiscardsEtcd(r *EtcdRestore) bool { return r != nil && r.Status.Phase != cloudv1.RestoreVerifying }

// RestoreRemedy returns the hint for restoring a tenant.
func RestoreRemedy(tenant string) string {
	return fmt.Sprintf(`restore a snapshot with "freehold restore tenant %s"`, tenant)
}

// LostQuorumRemedy returns the hint for a tenant whose etcd has lost its quorum permanently. If a
// member survives, its data is usually newer than any snapshot, so the hint is to save that first.
func LostQuorumRemedy(tenant string, controlPlane []*Machine) string {
	maySurvive := func(m *Machine) bool {
		return m.Status.Connected && !m.Status.Maintenance && m.Status.EtcdMemberID != ""
	}
	if !slices.ContainsFunc(controlPlane, maySurvive) {
		return RestoreRemedy(tenant)
	}
	return fmt.Sprintf(`save the data of any surviving member with "freehold create etcd-snapshot -t %s --wait", and then %s`,
		tenant, RestoreRemedy(tenant))
}

// VolumeLossRefusal explains why a restore that would erase the given volumes is refused.
func VolumeLossRefusal(atRisk []cloudv1.MachineVolumes) string {
	var volumes []string
	for _, v := range atRisk {
		volumes = append(volumes, fmt.Sprintf("%s on machine %s at %s", describeVolumes(v), v.DisplayName, v.Address))
	}
	return fmt.Sprintf("the restore would erase these volumes, which share the EPHEMERAL partition with etcd: %s; "+
		"save their data with talosctl copy, and then request a new restore with spec.acceptVolumeLoss (--accept-volume-loss)", strings.Join(volumes, "; "))
}

// RestoreLoss says what r erases on the control-plane machine m. It completes a sentence about m.
func RestoreLoss(r *EtcdRestore, m *Machine) string {
	loss := "loses all changes in Kubernetes since the snapshot " + r.Spec.Snapshot + ", and its EPHEMERAL partition is erased"
	for _, volumes := range r.Status.AcceptedLoss {
		if volumes.Machine == m.Name {
			loss += ", including " + describeVolumes(volumes)
		}
	}
	return loss
}

// describeVolumes lists the volumes of one machine for a message.
func describeVolumes(v cloudv1.MachineVolumes) string {
	switch {
	case v.Error != "":
		return fmt.Sprintf("any volumes (they cannot be listed: %s)", v.Error)
	case len(v.Paths) > maxListedVolumes:
		return fmt.Sprintf("%s and %d more", strings.Join(v.Paths[:maxListedVolumes], ", "), len(v.Paths)-maxListedVolumes)
	}
	return strings.Join(v.Paths, ", ")
}

// SnapshotInterval returns the time between scheduled snapshots, and false if there is no schedule.
func SnapshotInterval(p cloudv1.EtcdSnapshotPolicy) (time.Duration, bool) {
	interval, err := time.ParseDuration(cmp.Or(p.Interval, cloudv1.DefaultSnapshotInterval))
	return interval, err == nil
}

func validateSnapshotPolicy(p cloudv1.EtcdSnapshotPolicy, at *field.Path) (errs field.ErrorList) {
	if d, _ := SnapshotInterval(p); p.Interval != cloudv1.SnapshotIntervalNever && d < minSnapshotInterval {
		errs = append(errs, field.Invalid(at.Child("interval"), field.OmitValueType{}, "must be a duration of at least 1m, in minutes or hours, such as 24h, or never"))
	}
	if p.Retain < 0 || p.Retain > maxSnapshotRetention {
		errs = append(errs, field.Invalid(at.Child("retain"), p.Retain, fmt.Sprintf("must be from 1 to %d", maxSnapshotRetention)))
	}
	return errs
}
