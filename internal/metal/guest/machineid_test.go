package guest

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/metal/vm"
)

func TestOnlyACloneGetsANewMachineID(t *testing.T) {
	root := t.TempDir()
	path := filepath.Join(root, "etc/machine-id")
	id := "0123456789abcdef0123456789abcdef\n"
	if err := errors.Join(os.Mkdir(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(id), 0o400)); err != nil {
		t.Fatal(err)
	}
	for _, boot := range []struct {
		vm, instance string
		changes      bool
	}{{"a", "a", false}, {"restored", "a", false}, {"clone", "clone", true}, {"clone", "clone", false}} {
		hook := exec.Command("sh", "-c", machineIDHook(vm.GuestData{ID: boot.vm, InstanceID: boot.instance}))
		hook.Env = []string{"FREEHOLD_TEST_ROOT=" + root}
		out, err := hook.CombinedOutput()
		got, _ := os.ReadFile(path)
		if err != nil || len(got) != len(id) || (string(got) != id) != boot.changes {
			t.Fatalf("%+v: the machine ID was %q and is %q: %v\n%s", boot, id, got, err, out)
		}
		id = string(got)
	}
}
