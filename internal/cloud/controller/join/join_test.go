package join

import (
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
)

func TestUnreadyInstanceFromABackupIsAdopted(t *testing.T) {
	s := clustertest.InCloud(clustertest.New().With("w", cloudv1.RoleWorker, 2, 0, 1))
	s.Bootstrap.Done = true
	for _, m := range s.Machines {
		m.Status = cloudv1.MachineStatus{Connected: true, Stage: cloudv1.StageConfiguring, ConfigDigest: "a"}
	}
	started := clustertest.Now
	s.At("w-0").CreatedAt = started.Add(-time.Second)
	s.At("w-1").CreatedAt = started.Add(time.Second)
	if got := unrecorded(s.Snapshot, started); len(got) != 1 || got[0] != s.At("w-0") {
		t.Errorf("adopted %v, want only w-0", got)
	}
}
