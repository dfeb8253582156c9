//go:build integration

package atlas_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
)

func TestBackupPolicy(t *testing.T) {
	c := newCloud(t)
	run := c.workspace()
	config := func(arguments string) string {
		return fmt.Sprintf(`
			resource "atlas_backup_policy" "nightly" {
				name     = "nightly"
				owner    = "shop"
				schedule = "0 3 * * *"
				%s
			}
			`, arguments)
	}
	run("apply", config(""), "At least one of these attributes")
	run("apply", config("keep_daily = 7\nselector = \"tier=db\"\npaused = true"), "1 added")
	run("apply", config("keep_last = 3"), "0 added, 1 changed, 0 destroyed")
	run("apply", config("keep_last = 3"), "No changes")
	want := atlasv1.VMBackupPolicySpec{Schedule: "0 3 * * *", Retention: atlasv1.Retention{Last: 3}}
	if got := must(client.VMBackupPolicies(c.Admin).Get(t.Context(), "nightly")).Spec; got != want {
		t.Errorf("spec = %+v, want %+v", got, want)
	}
	run("destroy", config("keep_last = 3"), "1 destroyed")
}

func TestClonedAndRestoredVMs(t *testing.T) {
	c := newCloud(t)
	ctx, run := t.Context(), c.workspace()
	vms, backups, restores := client.VirtualMachines(c.Admin), client.VMBackups(c.Admin), client.VMRestores(c.Admin)
	const original = `
		resource "atlas_volume" "all" {
			for_each = toset(["data", "logs"])
			name     = each.key
			owner    = "shop"
			size_mib = 64
		}
		resource "atlas_virtual_machine" "db" {
			name    = "db"
			owner   = "shop"
			image   = "talos"
			volumes = [atlas_volume.all["data"].name]
		}
		`
	withClone := func(volumes string) string {
		return original + fmt.Sprintf(`
			resource "atlas_virtual_machine" "copy" {
				name    = "copy"
				owner   = "shop"
				backup  = "first"
				volumes = [%s]
			}
			`, volumes)
	}
	run("apply", original, "3 added")
	first := meta.Metadata{Name: "first"}
	must(backups.Create(ctx, &atlasv1.VMBackup{Metadata: first, Spec: atlasv1.VMBackupSpec{VirtualMachine: "db"}}))
	c.until("the backup", func() (any, bool) {
		s := must(backups.Get(ctx, "first")).Status
		return s, s.State == atlasv1.BackupStored
	})

	run("apply", withClone(""), "1 added, 0 changed, 0 destroyed")
	run("apply", withClone(""), "No changes")
	config := withClone(`"logs"`)
	run("apply", config, "0 added, 1 changed, 0 destroyed")
	want := []atlasv1.VolumeAttachment{{Name: "copy-data", DeviceName: "data"}, {Name: "logs"}}
	if got := must(vms.Get(ctx, "copy")).Spec.Volumes; !slices.Equal(got, want) {
		t.Fatalf("volumes = %v, want %v", got, want)
	}

	// The VM leaves the state, is restored, and is adopted although it is stopped. Its volume stays in the state.
	run("apply", original[:strings.Index(original, `resource "atlas_virtual_machine"`)], "2 destroyed")
	must(client.Volumes(c.Admin).Delete(ctx, "data", client.DeleteOptions{}))
	c.until("the deletion of the volume", func() (any, bool) {
		v, err := client.Volumes(c.Admin).Get(ctx, "data")
		return v, client.IsNotFound(err)
	})
	must(restores.Create(ctx, &atlasv1.VMRestore{Metadata: first, Spec: atlasv1.VMRestoreSpec{Backup: "first"}}))
	c.until("the restore", func() (any, bool) {
		s := must(restores.Get(ctx, "first")).Status
		return s, s.State == atlasv1.RestoreCompleted
	})
	must(vms.Patch(ctx, "db", []byte(`{"spec": {"power": "stopped"}}`)))
	c.until("the VM to stop", func() (any, bool) {
		s := must(vms.Get(ctx, "db")).Status
		return s, s.State == atlasv1.StateStopped
	})
	run("apply", original, "1 added, 0 changed, 0 destroyed")
	run("apply", original, "No changes")
}
