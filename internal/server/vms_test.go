package server_test

import (
	"path/filepath"
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
)

func TestNoRoleReadsTheUserDataOfATenantsVM(t *testing.T) {
	t.Parallel()
	s := servertest.New(t)
	vms := client.VirtualMachines(s.Admin)
	for name, want := range map[string]string{"": "secret", "prod": cloudv1.Redacted} {
		servertest.Put(t, s, atlas.VMs, "vm"+name, func(vm *atlas.VM) {
			vm.Labels, vm.Spec = map[string]string{cloudv1.LabelTenant: name}, atlasv1.VirtualMachineSpec{UserData: "secret"}
		})
		if vm, err := vms.Get(t.Context(), "vm"+name); err != nil || vm.Spec.UserData != want {
			t.Errorf("VM of tenant %q: %+v, %v; want the user data %q", name, vm, err, want)
		}
	}
	_, err := vms.Patch(t.Context(), "vmprod", []byte(`{"metadata": {"labels": {"`+cloudv1.LabelTenant+`": null}}}`))
	if !client.IsInvalid(err) || !strings.Contains(err.Error(), "metadata.labels") {
		t.Errorf("remove the tenant's label: %v, want an error about it", err)
	}
}

func TestRestoreMarksPendingVMs(t *testing.T) {
	t.Parallel()
	dir, file := server.DataDir(t.TempDir()), filepath.Join(t.TempDir(), "backup")
	s := startOn(t, dir)
	servertest.Put(t, s, atlas.VMs, "web", func(*atlas.VM) {})
	if _, err := server.Backup(t.Context(), server.Storage{Data: dir}, file, "", "test"); err != nil {
		t.Fatal(err)
	}
	restored := server.DataDir(t.TempDir())
	if _, err := server.Restore(t.Context(), server.Storage{Data: restored}, file, ""); err != nil {
		t.Fatal(err)
	}
	if vm, err := client.VirtualMachines(startOn(t, restored).Admin).Get(t.Context(), "web"); err != nil || !vm.Status.Manifest.Restored {
		t.Errorf("got %+v, %v; want a VM that is marked as restored", vm, err)
	}
}
