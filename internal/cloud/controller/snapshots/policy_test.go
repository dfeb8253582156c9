package snapshots

import (
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
)

func TestExpired(t *testing.T) {
	tenant := &cloud.Tenant{Spec: cloudv1.TenantSpec{EtcdSnapshots: cloudv1.EtcdSnapshotPolicy{Interval: "1h", Retain: 1}}}
	tenant.Name, tenant.UID = "a", "uid"
	successor := *tenant
	successor.UID = "other"
	var list []*cloud.EtcdSnapshot
	for i, text := range []string{
		"scheduled pending", "scheduled failed", "manual ready", "scheduled ready", "upgrade ready", "scheduled ready", "manual ready", "upgrade ready",
	} {
		trigger, phase, _ := strings.Cut(text, " ")
		s := cloud.NewEtcdSnapshot(tenant, string(rune('0'+i)), cloudv1.SnapshotTrigger(trigger), time.Now())
		s.Status.Phase = cloudv1.SnapshotPhase(phase)
		list = append(list, s)
	}
	for name, c := range map[string]struct {
		tenant  *cloud.Tenant
		restore *cloud.EtcdRestore
		want    string
	}{
		"retention":        {tenant, nil, "157"},
		"during a restore": {tenant, &cloud.EtcdRestore{}, ""},
		"tenant deleted":   {nil, nil, "01234567"},
		"tenant recreated": {&successor, nil, "01234567"},
	} {
		var got string
		for _, s := range expired(c.tenant, list, c.restore) {
			got += strings.TrimPrefix(s.Name, "a/")
		}
		if got != c.want {
			t.Errorf("%s: expired %q, want %q", name, got, c.want)
		}
	}
}

func TestSnapshotsThatPostdateTheDatabaseAreKept(t *testing.T) {
	tenant := &cloud.Tenant{Spec: cloudv1.TenantSpec{EtcdSnapshots: cloudv1.EtcdSnapshotPolicy{Retain: 1}}}
	tenant.Name, tenant.UID = "a", "uid"
	var list []*cloud.EtcdSnapshot
	for _, name := range []string{"later", "earlier"} {
		s := cloud.SnapshotFromKey(tenant, cloud.NewEtcdSnapshot(tenant, name, cloudv1.TriggerScheduled, time.Now()).Status.Key)
		s.Status.Phase = cloudv1.SnapshotReady
		list = append(list, s)
	}
	if got := expired(tenant, list, nil); len(got) > 0 {
		t.Errorf("%s has expired", got[0].Name)
	}
}

func TestNextUpgradeClearsFailure(t *testing.T) {
	tenant := &cloud.Tenant{}
	tenant.UID = "uid"
	failed := cloud.NewEtcdSnapshot(tenant, "failed", cloudv1.TriggerMidUpgrade, time.Now())
	fail(failed, "corrupt")
	if c := failing(tenant, []*cloud.EtcdSnapshot{failed}); !strings.Contains(c.Message, "corrupt") {
		t.Errorf("condition = %+v, want the failure", c)
	}
	next := cloud.NewEtcdSnapshot(tenant, "next", cloudv1.TriggerUpgrade, time.Now())
	if c := failing(tenant, []*cloud.EtcdSnapshot{next, failed}); c.Message != "" {
		t.Errorf("after the next upgrade, condition = %+v, want no failure", c)
	}
}

func TestNextScheduled(t *testing.T) {
	now := time.Now()
	for name, c := range map[string]struct {
		interval      string
		formed, taken bool
		want          time.Duration
		scheduled     bool
	}{
		"forming":    {},
		"first":      {formed: true, scheduled: true},
		"default":    {formed: true, taken: true, want: 6 * time.Hour, scheduled: true},
		"configured": {interval: "1h", taken: true, want: time.Hour, scheduled: true},
		"turned off": {interval: "never", formed: true},
	} {
		tenant := &cloud.Tenant{}
		tenant.UID = "uid"
		tenant.Spec.EtcdSnapshots.Interval = c.interval
		tenant.Status.ControlPlaneReady = c.formed
		var list []*cloud.EtcdSnapshot
		if c.taken {
			list = append(list, cloud.NewEtcdSnapshot(tenant, "last", cloudv1.TriggerScheduled, now))
			list[0].Status.Phase = cloudv1.SnapshotReady
		}
		if got, scheduled := nextScheduled(tenant, list, now); got != c.want || scheduled != c.scheduled {
			t.Errorf("%s: got %v, %t; want %v, %t", name, got, scheduled, c.want, c.scheduled)
		}
	}
}

func TestMostRecentSurvivor(t *testing.T) {
	early, late := time.Unix(1, 0), time.Unix(2, 0)
	want, other := &cloud.Machine{}, &cloud.Machine{}
	for name, survivors := range map[string][]survivor{
		"further in the log":        {{other, 5, late}, {want, 6, early}},
		"stopped, but written last": {{other, 5, early}, {want, 0, late}},
		"stopped long ago":          {{other, 0, early}, {want, 5, late}},
	} {
		if mostRecent(survivors) != want {
			t.Errorf("%s: chose the wrong survivor", name)
		}
	}
}

func TestProtectedSnapshotsAreKeptAndNotCounted(t *testing.T) {
	tenant := &cloud.Tenant{Spec: cloudv1.TenantSpec{EtcdSnapshots: cloudv1.EtcdSnapshotPolicy{Interval: "1h", Retain: 1}}}
	tenant.Name, tenant.UID = "a", "uid"
	var list []*cloud.EtcdSnapshot
	for _, name := range []string{"protected-new", "kept", "protected-old", "old"} {
		s := cloud.NewEtcdSnapshot(tenant, name, cloudv1.TriggerScheduled, time.Now())
		s.Status.Phase = cloudv1.SnapshotReady
		if strings.HasPrefix(name, "protected") {
			s.Annotations = map[string]string{meta.AnnotationProtected: "true"}
		}
		list = append(list, s)
	}
	if got := expired(tenant, list, nil); len(got) != 1 || got[0] != list[3] {
		t.Errorf("expired = %v, want only the oldest", got)
	}
}
