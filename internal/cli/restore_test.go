package cli

import (
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/talosim"
)

func TestRestoreReplacesUnreachable(t *testing.T) {
	for name, c := range map[string]struct {
		phase             cloudv1.RestorePhase
		returned, deleted bool
		code              int
	}{
		"lost":             {phase: cloudv1.RestorePreparing, deleted: true},
		"returned":         {phase: cloudv1.RestorePreparing, returned: true},
		"corrupt snapshot": {phase: cloudv1.RestoreFailed, code: 1},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, s *shell) {
				s.populate()
				down := cloudv1.MachineStatus{DisconnectedAt: new(time.Now().UTC()), EtcdMemberID: "1"}
				s.putMachine(controlPlane, down)
				s.putMachine(worker, down)
				s.ok("create", "etcd-snapshot", "good", "-t", "prod")
				servertest.Put(t, s.server, cloud.EtcdSnapshots, "prod/good", func(s *cloud.EtcdSnapshot) { s.Status.Phase = cloudv1.SnapshotReady })

				j := s.background("restore", "tenant", "prod", "--replace-unreachable")
				j.err.await(t, "verifying the snapshot")
				restore := strings.TrimSpace(s.ok("get", "etcd-restores", "-t", "prod", "-o", "jsonpath={.items[0].metadata.name}"))
				has(t, s.fails("delete", "tenant", "prod", "--keep-cluster"), "etcd snapshots are erased", "freehold delete etcd-restore "+restore+" -t prod")
				if c.returned {
					s.putMachine(controlPlane, cloudv1.MachineStatus{Connected: true})
				}
				servertest.Put(t, s.server, cloud.EtcdRestores, cloud.SubName("prod", restore), func(r *cloud.EtcdRestore) {
					r.Status.Phase = c.phase
					cloud.SetProgress(&r.Status.Readiness, false, c.phase == cloudv1.RestoreFailed, "Test", "next")
				})
				j.exits(t, c.code)
				for machine, want := range map[string]bool{controlPlane: c.deleted, worker: false} {
					if got := strings.Contains(s.ok("get", "machine", machine, "-o", "json"), cloudv1.AnnotationForceDelete); got != want {
						t.Errorf("machine %s is force-deleted: %t, want %t", machine, got, want)
					}
				}
			})
		})
	}
}

func TestUploadSnapshot(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		s.populate()
		upload := []string{"create", "etcd-snapshot", "saved", "-t", "prod", "--from-file"}
		has(t, s.fails(append(upload, s.file("notes.txt", "text"))...), "notes.txt", "not an etcd database")
		s.ok(append(upload, s.file("db", string(talosim.EtcdDatabase([]byte("{}"), 1))))...)
		has(t, s.ok("get", "etcd-snapshots", "-t", "prod"), "saved", "upload")
	})
}
