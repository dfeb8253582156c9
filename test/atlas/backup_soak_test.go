//go:build integration && soak

//soak:part backups

package atlas

import (
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// payloadKiB is more than the server and the network buffer, so that a held-up bucket holds up the host.
const payloadKiB = 32 << 10

// createTwoDiskVM creates the VM a with the volume "data", and some records on both.
func (s sandbox) createTwoDiskVM() {
	s.freehold("wait host/h1 host/h2 --for=ready")
	s.freehold("create vm a %s --labels tier=db --wait", small)
	s.freehold("create volume data --size 64Mi --vm a --wait")
	s.guestVolume(http.MethodPut, "a", "data")
	s.startWorkload("a", "data").Finish(workload.Limits{})
}

func (s sandbox) awaitStored(name string) {
	s.Helper()
	wait.Within(s, 5*time.Minute, "backup "+name+" is stored", func() (any, bool) {
		backup, err := client.VMBackups(s.client).Get(s.Context(), name)
		if err != nil {
			return err, false
		}
		return backup.Status, backup.Status.State == atlasv1.BackupStored
	})
}

// awaitRestores waits until each restore has completed or is in the given state.
func (s sandbox) awaitRestores(state atlasv1.RestoreState) {
	s.Helper()
	wait.Until(s, "the restores are "+string(state), func() (any, bool) {
		list, err := client.VMRestores(s.client).List(s.Context(), client.ListOptions{})
		s.must(err)
		for _, r := range list.Items {
			if r.Status.State != state && r.Status.State != atlasv1.RestoreCompleted {
				return r, false
			}
		}
		return nil, true
	})
}

// checkNoLeaks deletes the VM a, its volume and all backups, and waits until their files are gone.
func (s sandbox) checkNoLeaks(b *bucket) {
	s.Helper()
	wait.Until(s, "the hosts have no temporary files", func() (left []string, _ bool) {
		for _, pattern := range []string{"restore", "*.tmp", "*.new"} {
			files, _ := filepath.Glob(filepath.Join(s.baseDir("*"), "vms/*", pattern))
			left = append(left, files...)
		}
		// The host keeps this one, so that the VM can start again on a full disk.
		left = slices.DeleteFunc(left, func(path string) bool { return filepath.Base(path) == "launch.json.new" })
		return left, len(left) == 0
	})
	s.freehold("delete vm a")
	s.freehold("delete volume data")
	s.freehold("delete vm-backups --all --yes")
	s.converged()
	s.onlyVolumes()
	wait.Until(s, "the bucket is empty", func() (map[string]int64, bool) {
		left := b.objects()
		return left, len(left) == 0
	})
}

func TestBackupsSurviveKills(t *testing.T) {
	b := startBucket(t)
	s := startSandbox(t)
	s.createTwoDiskVM()
	stored := map[string]diskState{}

	for name, kill := range map[string]func(sandbox){"server": sandbox.killServer, "metald": sandbox.killHosts} {
		s.run(name+" is killed during a backup", func(s sandbox) {
			s.freehold("create vm-backup before-%s --vm a --wait", name)
			w := s.startWorkload("a", "data")
			stored[name] = s.scramble("a", payloadKiB)
			b.interrupt(s, http.MethodPut, "create vm-backup "+name+" --vm a", kill)
			s.awaitStored(name)
			w.Finish(workload.Limits{})
		})
		s.run(name+" is killed during a snapshot and a rollback", func(s sandbox) {
			w := s.startWorkload("a", "data")
			want := s.scramble("a", 1024)
			s.freehold("create vm-snapshot point --vm a")
			kill(s)
			s.freehold("wait vm-snapshot/point")
			w.Finish(workload.Limits{})
			s.scramble("a", 1024)
			s.freehold("rollback vm a --snapshot point --yes")
			s.awaitRestores(atlasv1.RestoreReplacing)
			kill(s)
			s.awaitRestores(atlasv1.RestoreCompleted)
			s.checkDisks("a", want)

			w = s.startWorkload("a", "data")
			s.freehold("delete vm-snapshot point")
			kill(s)
			w.Finish(workload.Limits{})
		})
		s.run(name+" is killed during a restore", func(s sandbox) {
			b.interrupt(s, http.MethodGet, "restore vm a --yes --backup "+name, kill)
			s.awaitRestores(atlasv1.RestoreCompleted)
			s.checkDisks("a", stored[name])
		})
		s.run(name+" is killed during the restore of a deleted VM", func(s sandbox) {
			s.freehold("delete vm a")
			s.freehold("delete volume data")
			b.interrupt(s, http.MethodGet, "restore vm a --backup "+name, kill)
			s.awaitRestores(atlasv1.RestoreCompleted)
			s.checkDisks("a", stored[name])
		})
	}

	s.run("the VM migrates during a backup", func(s sandbox) {
		w := s.startWorkload("a", "data")
		stored["moved"] = s.scramble("a", payloadKiB)
		b.interrupt(s, http.MethodPut, "create vm-backup moved --vm a", func(s sandbox) { s.freehold("migrate vm a --wait") })
		s.awaitStored("moved")
		w.Finish(workload.Limits{})
	})
	s.run("the server is killed while it prunes", func(s sandbox) {
		s.scramble("a", payloadKiB)
		s.freehold("create vm-backup parent --vm a --wait")
		stored["child"] = s.scramble("a", payloadKiB/2)
		s.freehold("create vm-backup child --vm a --wait")
		b.interrupt(s, http.MethodDelete, "delete vm-backup parent before-server before-metald --wait=false", sandbox.killServer)
		s.freehold("wait vm-backup/parent vm-backup/before-server vm-backup/before-metald --for=delete")
	})
	s.run("every backup restores exactly", func(s sandbox) {
		for name, want := range stored {
			s.freehold("verify vm-backup %s --wait", name)
			s.freehold("restore vm a --backup %s --yes --wait", name)
			s.checkDisks("a", want)
		}
	})
	s.run("nothing leaks", func(s sandbox) { s.checkNoLeaks(b) })
}

func TestBackupsUnderStorageFaults(t *testing.T) {
	b := startBucket(t)
	dir := t.TempDir()
	hostDisk := mountTmpfs(t, filepath.Join(dir, "data/hosts"))
	s := startSandboxIn(t, dir)
	s.createTwoDiskVM()
	stored := map[string]diskState{}

	s.run("the host has no room for a copy", func(s sandbox) {
		w := s.startWorkload("a", "data")
		stored["tight"] = s.scramble("a", payloadKiB)
		defer hostDisk.shrink(s, 48<<20)()
		s.freehold("create vm-backup tight --vm a")
		s.awaitStored("tight")
		w.Finish(workload.Limits{})
	})
	s.run("the bucket is full", func(s sandbox) {
		w := s.startWorkload("a", "data")
		stored["late"] = s.scramble("a", payloadKiB/2)
		grow := b.disk.shrink(s, 10<<20)
		s.freehold("create vm-backup late --vm a")
		s.waitNotReady("the backup", "space", func() meta.Readiness { return s.backup("late").Readiness })
		s.freehold("verify vm-backup tight --wait")
		grow()
		s.awaitStored("late")
		w.Finish(workload.Limits{})
	})
	s.run("a corrupt object is reported, and is neither restored nor built on", func(s sandbox) {
		old := b.objects()
		s.scramble("a", 4096)
		s.freehold("create vm-backup corrupt --vm a --wait")
		for path, size := range b.objects() {
			if old[path] == 0 && size > 1<<20 {
				data, err := os.ReadFile(path)
				s.must(err)
				data[size/2]++
				s.must(os.WriteFile(path, data, 0o600))
			}
		}
		stored["repaired"] = s.scramble("a", 64)
		w := s.startWorkload("a", "data")
		s.fails(s.command("freehold", "restore", "vm", "a", "--backup", "corrupt", "--yes", "--wait"), "damaged")
		s.fails(s.command("freehold", "verify", "vm-backup", "corrupt", "--wait"), "damaged")
		if status := s.freehold("status"); !strings.Contains(status, "vm-backup/corrupt") {
			s.Errorf("the status omits the backup:\n%s", status)
		}
		s.freehold("create vm-backup repaired --vm a --wait")
		w.Finish(workload.Limits{})
	})
	s.run("every other backup restores exactly", func(s sandbox) {
		for name, want := range stored {
			s.freehold("wait vm-backup/%s", name) // it is suspect until it has been read again
			s.freehold("restore vm a --backup %s --yes --wait", name)
			s.checkDisks("a", want)
		}
	})
	s.run("nothing leaks", func(s sandbox) { s.checkNoLeaks(b) })
}

func TestBackupsOutliveTheDatabase(t *testing.T) {
	startBucket(t)
	s := startSandbox(t)
	s.createTwoDiskVM()
	s.freehold("create vm witness %s --wait", small)
	identity := s.identity("a")
	database, restored := filepath.Join(s.dir, "backup"), filepath.Join(s.dir, "restored")
	s.freehold("backup %s --data %s", database, filepath.Join(s.dir, "data"))
	s.freehold("create vm-backup-policy nightly --selector tier=db --wait")
	want := s.scramble("a", 1024)
	s.freehold("create vm-backup later --vm a --wait")
	s.freehold("create vm-snapshot later --vm a --wait")
	keys, err := s.command("freehold", "export", "vm-backup-keys").Output()
	s.must(err)

	s.run("a server with an older database finds later copies", func(s sandbox) {
		s.freehold("restore %s --data %s", database, restored)
		s.replaceServer(restored, "witness").Finish(workload.Limits{})
		s.awaitStored("later")
		wait.NoError(s, "the snapshot is found", func() error {
			_, err := client.VMSnapshots(s.client).Get(s.Context(), "later")
			return err
		})
		s.scramble("a", 1024)
		s.freehold("restore vm a --backup later --yes --wait")
		s.checkDisks("a", want)
	})
	s.run("a new server needs only the key", func(s sandbox) {
		s.freehold("delete vm a")
		s.freehold("delete volume data")
		s.replaceServer("", "witness").Finish(workload.Limits{})
		s.acceptAll("witness")
		s.freehold("import vm-backup-keys --file %s", s.file("keys", string(keys)))
		s.awaitStored("later")
		s.freehold("restore vm a --backup later --wait")
		s.checkDisks("a", want)
		s.compareIdentities(identity, s.identity("a"), true)
		s.freehold("wait vm-backup/later vm-backup-policy/nightly")
	})
}
