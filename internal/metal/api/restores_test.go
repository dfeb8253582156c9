package api_test

import (
	"context"
	"net/http"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/restore"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
)

// noProcesses is the hypervisor of a host whose VMs are stopped.
type noProcesses struct{ storage.Hypervisor }

func (noProcesses) SwitchOverlays(context.Context, string, map[int]string) error { return nil }
func (noProcesses) EndFlatten(context.Context, string) error                     { return nil }

// newRestores returns a real restore manager. It creates the boot disk of a VM on first use.
func (r *fixture) newRestores(volumes storage.Volumes) *restore.Manager {
	disks, err := storage.New(r.t.Context(), storage.Config{BaseDir: volumes.BaseDir, Pool: volumes.Pool, Hypervisor: noProcesses{}, Load: r.vms.Get})
	if err != nil {
		r.t.Fatal(err)
	}
	return &restore.Manager{
		Store: r.store, Disks: disks, Exporting: func(string) bool { return false },
		SaveForFailover: func(context.Context, string) error { return r.saveFault },
		WhileFrozen:     func(_ context.Context, _ string, f func() error) (bool, error) { return true, f() },
		Exclusive: func(ctx context.Context, id string, f func(context.Context) error) error {
			base := image.Files{RootFS: filepath.Join(volumes.BaseDir, "rootfs"), Format: image.Raw}
			if _, err := disks.Ensure(ctx, id, 0, base, 1<<20); err != nil {
				return err
			}
			return f(ctx)
		},
	}
}

func TestRestoreRules(t *testing.T) {
	r := newFixture(t)
	r.createWithDisk("a")
	r.observe("a", func(rec *vm.Record) { rec.Status.Checkpoint.VolumeMiB = map[string]int64{"data": 16} })
	const (
		detach   = `{"volumes": []}`
		rollback = `{"restore_point": "p"}`
	)
	for _, step := range []struct {
		why, method, path string
		body              any
		status            int
	}{
		{"create a volume", "PUT", "volumes/data", `{"size_mib": 16}`, http.StatusOK},
		{"attach it", "PUT", "vms/a/volumes", `{"volumes": [{"id": "data", "name": "data"}]}`, http.StatusAccepted},
		{"nothing to restore", "PUT", "vms/a/restores/r", `{}`, http.StatusBadRequest},
		{"unknown restore point", "PUT", "vms/a/restores/r", rollback, http.StatusConflict},
		{"foreign disk", "PUT", "vms/a/restores/r", `{"disks": [{"name": "../b", "size_mib": 1}]}`, http.StatusConflict},
		{"larger disk", "PUT", "vms/a/restores/r", `{"disks": [{"name": "data", "size_mib": 17}]}`, http.StatusConflict},
		{"prepare an upload", "PUT", "vms/a/restores/r", `{"disks": [{"name": "data", "size_mib": 16}]}`, http.StatusOK},
		{"commit without the disk", "POST", "vms/a/restores/r/commit", nil, http.StatusConflict},
		{"detach during a restore", "PUT", "vms/a/volumes", detach, http.StatusConflict},
		{"capture during a restore", "PUT", "vms/a/restore-points/p", nil, http.StatusConflict},
		{"stop during a restore", "PUT", "vms/a/power", `{"state": "stopped"}`, http.StatusAccepted},
		{"start during a restore", "PUT", "vms/a/power", `{"state": "running"}`, http.StatusConflict},
		{"cancel", "DELETE", "vms/a/restores/r", nil, http.StatusNoContent},
		{"start", "PUT", "vms/a/power", `{"state": "running"}`, http.StatusAccepted},
		{"capture", "PUT", "vms/a/restore-points/p", nil, http.StatusOK},
		{"detach a captured volume", "PUT", "vms/a/volumes", detach, http.StatusConflict},
		{"prepare a rollback", "PUT", "vms/a/restores/s", rollback, http.StatusOK},
		{"a second restore", "PUT", "vms/a/restores/t", rollback, http.StatusConflict},
		{"delete its restore point", "DELETE", "vms/a/restore-points/p", nil, http.StatusConflict},
		{"commit the canceled restore", "POST", "vms/a/restores/r/commit", nil, http.StatusConflict},
		{"commit", "POST", "vms/a/restores/s/commit", nil, http.StatusOK},
		{"commit again", "POST", "vms/a/restores/s/commit", nil, http.StatusOK},
		{"cancel too late", "DELETE", "vms/a/restores/s", nil, http.StatusConflict},
	} {
		if got := r.as("atlas", r.atlas).Do(step.method, "/v1/"+step.path, step.body); got.Status != step.status {
			t.Fatalf("%s: status %d, want %d: %s", step.why, got.Status, step.status, got.Body)
		}
	}
}

func TestRestorePointThatAFailoverWouldLoseIsNotKept(t *testing.T) {
	r := newFixture(t)
	r.createWithDisk("a")
	r.saveFault = vm.ErrStorageUnavailable
	got := r.as("atlas", r.atlas).Do("PUT", "/v1/vms/a/restore-points/p", nil)
	record, err := r.vms.Get(t.Context(), "a")
	if err != nil || got.Status != http.StatusServiceUnavailable || len(record.Spec.RestorePoints) > 0 {
		t.Errorf("status %d, record %+v, error %v", got.Status, record, err)
	}
}
