package snapshots

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
)

// In this file, the list parameter holds a tenant's snapshots, sorted newest first.

func newest(t *cloud.Tenant, list []*cloud.EtcdSnapshot, triggers ...cloudv1.SnapshotTrigger) *cloud.EtcdSnapshot {
	return cluster.Find(list, func(s *cloud.EtcdSnapshot) bool {
		return slices.Contains(triggers, s.Status.Trigger) && !s.Deleting() && cloud.OwnsSnapshot(t, s)
	})
}

// newestForUpgrade returns the snapshot that an upgrade requested last, or nil.
func newestForUpgrade(t *cloud.Tenant, list []*cloud.EtcdSnapshot) *cloud.EtcdSnapshot {
	return newest(t, list, cloudv1.TriggerUpgrade, cloudv1.TriggerMidUpgrade)
}

// withUID returns the snapshot with the given UID, or nil if it has been deleted.
func withUID(list []*cloud.EtcdSnapshot, uid string) *cloud.EtcdSnapshot {
	return cluster.Find(list, func(s *cloud.EtcdSnapshot) bool { return s.UID == uid && !s.Deleting() })
}

// nextScheduled returns the time until the next scheduled snapshot, and false if there is no
// schedule, the last one is still being attempted, or the first one has to wait for etcd to form.
func nextScheduled(t *cloud.Tenant, list []*cloud.EtcdSnapshot, now time.Time) (time.Duration, bool) {
	interval, scheduled := cloud.SnapshotInterval(t.Spec.EtcdSnapshots)
	last := newest(t, list, cloudv1.TriggerScheduled)
	switch {
	case !scheduled:
		return 0, false
	case last == nil || isMissing(last):
		return 0, t.Status.ControlPlaneReady
	}
	due := last.Status.TakenAt.Add(interval)
	return max(0, due.Sub(now)), last.Status.Phase != cloudv1.SnapshotPending
}

// expired returns the snapshots to delete. An automatic snapshot expires only once enough newer
// ones with its trigger are ready, so failures never displace a good one. t is nil if the tenant
// no longer exists.
func expired(t *cloud.Tenant, list []*cloud.EtcdSnapshot, restore *cloud.EtcdRestore) []*cloud.EtcdSnapshot {
	ready := map[cloudv1.SnapshotTrigger]int{}
	return cluster.Filter(list, func(s *cloud.EtcdSnapshot) bool {
		trigger := s.Status.Trigger
		switch {
		case s.Deleting() || meta.Protected(s.Annotations):
			return false
		case t == nil || t.Deleting() || !cloud.OwnsSnapshot(t, s):
			return true
		case exemptFromRetention(s) || restore != nil:
			return false
		case s.Status.Phase == cloudv1.SnapshotReady:
			ready[trigger]++
			return ready[trigger] > cmp.Or(t.Spec.EtcdSnapshots.Retain, cloudv1.DefaultSnapshotRetention)
		case isMissing(s):
			return ready[trigger] >= cmp.Or(t.Spec.EtcdSnapshots.Retain, cloudv1.DefaultSnapshotRetention)
		case s.Status.Phase == cloudv1.SnapshotFailed:
			return s != newest(t, list, trigger)
		}
		// An attempt that has failed is abandoned if the policy no longer asks for it.
		policy := t.Spec.EtcdSnapshots
		scheduleDisabled := trigger == cloudv1.TriggerScheduled && policy.Interval == cloudv1.SnapshotIntervalNever
		forUpgrade := trigger == cloudv1.TriggerUpgrade || trigger == cloudv1.TriggerMidUpgrade
		upgradeSkips := forUpgrade && policy.SkipBeforeUpgrade
		return readyCondition(s).Reason == reasonRetrying && (scheduleDisabled || upgradeSkips)
	})
}

// Pruned lists the usable snapshots that the policy of t would delete. t need not be stored.
func Pruned(r store.Reader, t *cloud.Tenant) (pruned []meta.Consequence, _ error) {
	list, err := cloud.ListEtcdSnapshots(r, t.Name)
	if err != nil {
		return nil, fmt.Errorf("list the etcd snapshots of tenant %s: %w", t.Name, err)
	}
	for _, s := range expired(t, list, nil) {
		if cloud.Restorable(t, s) {
			_, name := cloud.SplitName(s.Name)
			pruned = append(pruned, meta.Consequence{
				Effect: meta.EffectDelete, Kind: "EtcdSnapshot", Parent: t.Name, Name: name, Message: "it exceeds spec.etcdSnapshots.retain",
			})
		}
	}
	return pruned, nil
}

func exemptFromRetention(s *cloud.EtcdSnapshot) bool {
	requested := s.Status.Trigger == cloudv1.TriggerManual || s.Status.Trigger == cloudv1.TriggerUpload
	// A snapshot that was pruned after the backup has nothing left to keep.
	recovered := s.Annotations[meta.AnnotationRecovered] == "true" && !lacksBlob(s)
	return requested || s.Status.Final || recovered
}

func readyCondition(s *cloud.EtcdSnapshot) meta.Condition {
	return cluster.Condition(s.Status.Conditions, meta.ConditionReady)
}

// failing returns the tenant's SnapshotsFailing condition.
func failing(t *cloud.Tenant, list []*cloud.EtcdSnapshot) meta.Condition {
	var message string
	for _, s := range []*cloud.EtcdSnapshot{newest(t, list, cloudv1.TriggerScheduled), newestForUpgrade(t, list)} {
		if s != nil && (readyCondition(s).Reason == reasonRetrying || s.Status.Phase == cloudv1.SnapshotFailed) {
			message = fmt.Sprintf("etcd snapshot %s: %s", s.Name, readyCondition(s).Message)
		}
	}
	return cluster.Abnormal(cloudv1.ConditionSnapshotsFailing, "SnapshotFailed", message, "AsExpected")
}

func request(tx store.Tx, t *cloud.Tenant, trigger cloudv1.SnapshotTrigger, upgrade string) (*cloud.EtcdSnapshot, error) {
	now := time.Now()
	s := cloud.NewEtcdSnapshot(t, cloud.TimestampedName(tx, cloud.EtcdSnapshots.Kind, t.Name, string(trigger), now), trigger, now)
	s.Status.Upgrade = upgrade
	return s, cloud.EtcdSnapshots.Create(tx, s)
}

// RequestForUpgrade returns the UID of the snapshot for an upgrade, and requests one if the upgrade
// has none. Once the upgrade is in progress, the snapshot gets its own trigger, so that it never
// displaces the one from before the upgrade.
func RequestForUpgrade(tx store.Tx, t *cloud.Tenant, upgrade cluster.Upgrade) (uid string, err error) {
	list, err := cloud.ListEtcdSnapshots(tx, t.Name)
	if err != nil {
		return "", err
	}
	if withUID(list, upgrade.SnapshotUID) != nil {
		return upgrade.SnapshotUID, nil
	}
	trigger := cloudv1.TriggerUpgrade
	if upgrade.InProgress {
		trigger = cloudv1.TriggerMidUpgrade
	}
	if last := newest(t, list, trigger); last != nil && last.Status.Phase == cloudv1.SnapshotPending {
		last.Status.Upgrade = upgrade.Versions
		return last.UID, cloud.EtcdSnapshots.Update(tx, last)
	}
	s, err := request(tx, t, trigger, upgrade.Versions)
	return s.UID, err
}

// UpgradeBlocker returns why an upgrade must wait for its snapshot, or "" if it need not wait. uid
// comes from [RequestForUpgrade], and is empty until that has been called.
func UpgradeBlocker(ctx context.Context, db store.Store, s *cluster.Snapshot, uid string) (string, error) {
	if !s.Bootstrap.Done || s.Tenant.Spec.EtcdSnapshots.SkipBeforeUpgrade {
		return "", nil
	}
	var list []*cloud.EtcdSnapshot
	err := db.View(ctx, func(r store.Reader) (err error) {
		list, err = cloud.ListEtcdSnapshots(r, s.Tenant.Name)
		return err
	})
	if err != nil {
		return "", fmt.Errorf("list etcd snapshots: %w", err)
	}
	requested := withUID(list, uid)
	switch {
	case requested == nil:
		return "waiting for an etcd snapshot", nil
	case requested.Status.Phase == cloudv1.SnapshotReady:
		return "", nil
	}
	message := "waiting for etcd snapshot " + requested.Name
	if c := readyCondition(requested); c.Reason == reasonRetrying || requested.Status.Phase != cloudv1.SnapshotPending {
		message += ": " + c.Message + "; delete it to try again now, or set spec.etcdSnapshots.skipBeforeUpgrade to upgrade without it"
	}
	return message, nil
}
