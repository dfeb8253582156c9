package rollback

import (
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
)

func TestNextSequence(t *testing.T) {
	s := clustertest.New().With("w", cloudv1.RoleWorker, 1, 0).Snapshot
	uid, digest := s.Tenant.UID, desiredDigest(s)
	current := cluster.Sequence{Number: 5, Digest: digest}
	unresolved := cluster.Sequence{Number: 4, Digest: "new", RolledBack: true}
	for name, c := range map[string]struct {
		stored cluster.Sequence
		marker marker
		want   cluster.Sequence
	}{
		"in step":                     {current, marker{uid, 5, digest}, current},
		"the machine is behind":       {current, marker{uid, 4, "old"}, current},
		"another tenant's marker":     {current, marker{"other", 9, "new"}, current},
		"the state has changed":       {cluster.Sequence{Number: 4, Digest: "old"}, marker{uid, 4, "old"}, current},
		"a lost state":                {current, marker{uid, 7, "new"}, cluster.Sequence{Number: 7, Digest: "new", RolledBack: true}},
		"a lost, equal state":         {current, marker{uid, 7, digest}, cluster.Sequence{Number: 7, Digest: digest}},
		"a lost state of that number": {current, marker{uid, 5, "new"}, cluster.Sequence{Number: 5, Digest: digest, RolledBack: true}},
		"unresolved, but not paused":  {unresolved, marker{uid, 4, "new"}, unresolved},
	} {
		s.Sequence = c.stored
		if got := nextSequence(s, map[string]marker{"machine": c.marker}); got != c.want {
			t.Errorf("%s: nextSequence = %+v, want %+v", name, got, c.want)
		}
	}
}

func TestDigestCoversTheChoiceOfMachine(t *testing.T) {
	plain := clustertest.New().With("w", cloudv1.RoleWorker, 1, 0, 1)
	annotated := clustertest.New().With("w", cloudv1.RoleWorker, 1, 0, 1).Annotated("w-0")
	if desiredDigest(plain.Snapshot) == desiredDigest(annotated.Snapshot) {
		t.Error("marking a machine for removal does not change the digest")
	}
}

func TestDoubt(t *testing.T) {
	const ours, theirs, silent, reset, foreign = "ours", "theirs", "silent", "reset", "foreign"
	for name, c := range map[string]struct {
		machine                            string
		deleted, sinceStart, teardownBegan bool
		wantLeft, wantForeign, wantSilent  int
	}{
		"confirmed":                       {machine: ours},
		"unreachable":                     {machine: silent, wantSilent: 1},
		"reset":                           {machine: reset, wantLeft: 1},
		"another CA":                      {machine: foreign, wantForeign: 1},
		"imported as another tenant":      {machine: theirs, wantLeft: 1},
		"deleted in the backup":           {machine: silent, deleted: true, wantSilent: 1},
		"deleted on this server":          {machine: silent, deleted: true, sinceStart: true},
		"interrupted teardown":            {machine: reset, deleted: true, teardownBegan: true},
		"imported after a teardown began": {machine: theirs, deleted: true, teardownBegan: true, wantLeft: 1},
	} {
		s := clustertest.New().With("cp", cloudv1.RoleControlPlane, 1, 0).Snapshot
		s.Tenant.UID = "uid"
		s.Sequence.Number = 1
		s.Bootstrap.Done = true
		m := s.Machines[0]
		m.Status.Role = cloudv1.RoleControlPlane
		if c.deleted {
			s.Tenant.DeletionTimestamp = new(time.Now())
		}
		if c.teardownBegan {
			s.Removals.Entries = []cluster.Removal{{Slot: "cp-0", Reason: cluster.RemovalTenantDeleted}}
		}
		seen := &observations{
			markers: map[string]marker{},
			reset:   map[string]bool{m.UID: c.machine == reset},
			foreign: map[string]bool{m.UID: c.machine == foreign},
		}
		started := time.Now().Add(time.Hour)
		if c.sinceStart {
			started = time.Time{}
		}
		if tenant, read := map[string]string{ours: "uid", theirs: "other"}[c.machine]; read {
			seen.markers[m.UID] = marker{Tenant: tenant, Number: 1}
		}
		var got UnverifiedError
		if doubt := seen.doubt(s, started); doubt != nil {
			got = *doubt
		}
		if len(got.Left) != c.wantLeft || len(got.Foreign) != c.wantForeign || len(got.Silent) != c.wantSilent {
			t.Errorf("%s: %d machines have left, %d are foreign and %d are silent; want %d, %d and %d",
				name, len(got.Left), len(got.Foreign), len(got.Silent), c.wantLeft, c.wantForeign, c.wantSilent)
		}
	}
}

func TestDigestCoversProtection(t *testing.T) {
	s := clustertest.New().With("w", cloudv1.RoleWorker, 1, 0).Snapshot
	for kind, annotations := range map[string]*map[string]string{
		"tenant": &s.Tenant.Annotations, "node group": &s.Groups[0].Annotations, "machine": &s.Machines[0].Annotations,
	} {
		before := desiredDigest(s)
		*annotations = map[string]string{meta.AnnotationProtected: "true", cloudv1.AnnotationSlot: "0"}
		if desiredDigest(s) == before {
			t.Errorf("protecting the %s does not change the digest", kind)
		}
	}
}

func TestWhichMachinesConfirm(t *testing.T) {
	for name, c := range map[string]struct {
		read, reset, removing string
		want                  bool
	}{
		"the control plane":                      {read: "cp-0", want: true},
		"a worker, before the control plane":     {read: "w-0"},
		"a worker, without a control plane":      {read: "w-0", reset: "cp-0", want: true},
		"a leaving worker":                       {read: "w-0", reset: "cp-0", removing: "w-0"},
		"a leaving control plane, before others": {read: "cp-0", removing: "cp-0"},
	} {
		s := clustertest.New().With("cp", cloudv1.RoleControlPlane, 1, 0).With("w", cloudv1.RoleWorker, 1, 0).Removing(c.removing).Snapshot
		s.Sequence.Number = 1
		s.Bootstrap.Done = true
		s.Bootstrap.Adopted = []string{"cp-0", "w-0"}
		for _, m := range s.Machines {
			m.UID = cluster.Slot(m)
		}
		seen := &observations{markers: map[string]marker{c.read: {Tenant: s.Tenant.UID, Number: 1}}, reset: map[string]bool{c.reset: true}}
		if got := seen.doubt(s, time.Now()) == nil; got != c.want {
			t.Errorf("%s: confirms = %t, want %t", name, got, c.want)
		}
	}
}
