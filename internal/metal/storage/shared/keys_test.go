package shared

import (
	"encoding/json"
	"errors"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit"
)

func validKey() metalv1.StorageKeySpec {
	return metalv1.StorageKeySpec{Monitors: []string{"192.0.2.1:3300"}, Pool: "rbd", User: "host", Secret: "AQAAAAAAAAAAABAAAAAAAAAAAAAAAAAAAAAAAA=="}
}

func TestKeysCannotInjectSettings(t *testing.T) {
	for name, edit := range map[string]func(*metalv1.StorageKeySpec){
		"monitors": func(k *metalv1.StorageKeySpec) { k.Monitors = []string{"[fe80::1%a --log-file=x]:3300"} },
		"pool":     func(k *metalv1.StorageKeySpec) { k.Pool = "--help" },
		"user":     func(k *metalv1.StorageKeySpec) { k.User = "a/b" },
		"secret":   func(k *metalv1.StorageKeySpec) { k.Secret += "\nlog_file=x" },
	} {
		key := validKey()
		edit(&key)
		if errs := validateKey("ceph", metalv1.VMNamespace("a"), key); len(errs) != 1 || errs[0].Field != name {
			t.Errorf("got %v, want an error in %s", errs, name)
		}
	}
}

func TestKeysOfBothPoolsAreInUseDuringAMove(t *testing.T) {
	d := New(Config{Store: testkit.Store(t, KeyRecords.Kind, vm.Records.Kind, vm.VolumeRecords.Kind)})
	machine := &vm.Record{Metadata: store.Metadata{Name: "a"}}
	machine.Spec.StoragePool = "old"
	machine.Spec.DiskMove.StoragePool = "new"
	volume := &vm.VolumeRecord{Metadata: store.Metadata{Name: "a"}, Spec: vm.Volume{StoragePool: "old", TargetStoragePool: "new"}}
	err := d.Store.Update(t.Context(), func(tx store.Tx) error {
		return errors.Join(vm.Records.Create(tx, machine), vm.VolumeRecords.Create(tx, volume))
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, namespace := range []string{metalv1.VMNamespace("a"), metalv1.VolumeNamespace("a")} {
		for pool, want := range map[string]error{"old": vm.ErrConflict, "new": vm.ErrConflict, "other": nil} {
			if err := d.PutKey(t.Context(), pool, namespace, validKey()); err != nil {
				t.Fatal(err)
			}
			if err := d.DeleteKey(t.Context(), pool, namespace); !errors.Is(err, want) {
				t.Errorf("delete the key of %s in %s: %v, want %v", namespace, pool, err, want)
			}
		}
	}
}

func TestListHasAddressesOfOpenDisks(t *testing.T) {
	d := New(Config{BaseDir: t.TempDir(), Store: testkit.Store(t, KeyRecords.Kind)})
	first, second := netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("192.0.2.2")
	for lun, state := range []openDisk{{Pool: "ceph", Address: first}, {Pool: "ceph", Address: first}, {Pool: "other", Address: second}, {}} {
		data, err := json.Marshal(state)
		err = errors.Join(err, os.MkdirAll(d.dir(1, lun), 0o700), os.WriteFile(filepath.Join(d.dir(1, lun), stateName), data, 0o600))
		if err != nil {
			t.Fatal(err)
		}
	}
	list, err := d.ListKeys(t.Context(), "ceph", "")
	if err != nil || !slices.Equal(list.OpenFrom, []netip.Addr{first}) {
		t.Errorf("got %+v (%v), want only the address %s", list, err, first)
	}
}
