package rollback

import (
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
)

func TestNextSequence(t *testing.T) {
	s := clustertest.New().With("w", cloudv1.RoleWorker, 1, 0).Snapshot
	uid, digest := s.Tenant.UID, desiredDigest(s)
	current := cluster.Sequence{Number: 5, Digest: digest}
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
		"resumed":                     {cluster.Sequence{Number: 4, Digest: "new", RolledBack: true}, marker{uid, 4, "new"}, current},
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
