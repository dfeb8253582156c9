package cli

import (
	"net/http"
	"regexp"
	"runtime"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
)

func TestRestoreOverwritesOnlyWhenConfirmed(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		s.okLine("create volume data --size 1GiB")
		s.okLine("create vm db --image debian --volume data --wait")
		s.okLine("create vm-backup old --vm db --wait")
		<-time.After(time.Minute)
		s.okLine("create vm-backup recent --vm db --wait")
		s.okLine("create vm-snapshot first --vm db --wait")
		has(t, s.okLine("describe vm db"), "Last good backup:\n  recent, taken")
		has(t, s.ok("__complete", "restore", "vm", "db", "--backup", ""), "old\n", "recent\n")

		has(t, s.fails("restore", "vm", "db"), "Using vm-backup/recent", "--yes", "wipe VirtualMachine db", "wipe Volume data")
		s.refuses(map[string]string{
			"rollback vm db --snapshot first": "wipe Volume data",
			"restore vm db --backup= --yes":   "spec.backup",
			"restore vm web":                  "no stored backup of VM web",
			"restore vm db --backup first":    "that is a snapshot",
			"rollback vm db --snapshot old":   "that is a backup",
			"get backups":                     "did you mean vm-backups?",
		})
		if restores := atlastest.List(r, atlas.Restores); len(restores) > 0 {
			t.Fatalf("restores = %+v, want none", restores)
		}

		// A clone's volume has another name in the guest.
		s.okLine("create vm copy --backup recent --wait")
		has(t, s.okLine("detach volume copy-data --wait"), "is detached")

		has(t, s.run("delete", "vm-restore", atlastest.List(r, atlas.Restores)[0].Name).err, "has already replaced the disks")
		has(t, s.run("create", "vm-backup-policy", "typo", "-l", "tier=bd").err, "matches no VM")

		// Another VM of the same name does not inherit the backups.
		s.okLine("delete vm db")
		s.okLine("create vm db --image debian")
		has(t, s.okLine("describe vm db"), "Last good backup:\n  <none>")
		has(t, s.fails("restore", "vm", "db", "--yes"), "no stored backup of VM db")
	})
}

func TestRestoreDoesNotFallBackToOlderData(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		backup := func(name string, state atlasv1.BackupState, age time.Duration) atlasv1.VMBackup {
			return atlasv1.VMBackup{
				Metadata: meta.Metadata{Name: name}, Spec: atlasv1.VMBackupSpec{VirtualMachine: "db"},
				Status: atlasv1.VMBackupStatus{State: state, TakenAt: time.Now().Add(-age)},
			}
		}
		items := []atlasv1.VMBackup{backup("old", atlasv1.BackupStored, time.Hour), backup("recent", atlasv1.BackupDamaged, time.Minute)}
		s.stub("GET /api/v1/vm-backups", http.StatusOK, meta.List[atlasv1.VMBackup]{Items: items, Total: len(items)})
		has(t, s.fails("restore", "vm", "db", "--yes"), "recent, is damaged", "--backup")
	})
}

func TestRestoredStreamNodeEnrollsAgain(t *testing.T) {
	if runtime.GOOS != "linux" || runtime.GOARCH != "amd64" {
		t.Skip("the test binary stands in for the agent of an amd64 guest")
	}
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		token := func() string {
			host, id := onHost(r, "edge")
			return regexp.MustCompile(`fhe_[\w-]+`).FindString(host.Spec(id).UserData)
		}
		s.okLine("create vm edge --image debian --stream-node")
		s.okLine("create vm-backup old --vm edge --wait")
		original := token()
		has(t, s.fails("restore", "vm", "edge"), "messages that its streams have buffered")

		s.okLine("delete vm edge")
		has(t, s.fails("get", "node", "edge"), "not found")
		s.okLine("restore vm edge --wait")
		s.okLine("get node edge")
		has(t, s.okLine("describe vm edge"), "WaitingForAgent")
		if restored := token(); restored == "" || restored == original {
			t.Errorf("the token was %q and is %q, want a new one", original, restored)
		}
	})
}
