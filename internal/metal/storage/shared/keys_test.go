package shared

import (
	"context"
	"encoding/json"
	"errors"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/ceph"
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
	machine := &vm.Record{Name: "a"}
	machine.Spec.StoragePool = "old"
	machine.Spec.DiskMove.StoragePool = "new"
	volume := &vm.VolumeRecord{Name: "a", Spec: vm.Volume{StoragePool: "old", TargetStoragePool: "new"}}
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

// daemonsIn has the directories in which a storage daemon runs.
type daemonsIn struct {
	Daemons
	dirs map[string]bool
}

func (d daemonsIn) HasStorageDaemon(_ context.Context, dir string) (bool, error) {
	return d.dirs[dir], nil
}

func TestKeysHaveAddressesOfRunningDaemons(t *testing.T) {
	daemons := daemonsIn{dirs: map[string]bool{}}
	d := New(Config{BaseDir: t.TempDir(), Daemons: daemons, Store: testkit.Store(t, KeyRecords.Kind, vm.Records.Kind)})
	address := netip.MustParseAddr("192.0.2.1")
	for slot, disk := range []struct{ vm, pool string }{{"running", "ceph"}, {"dead", "ceph"}, {"elsewhere", "other"}, {"starting", ""}} {
		dir, namespace := d.dir(slot, 0), metalv1.VMNamespace(disk.vm)
		daemons.dirs[dir] = disk.vm != "dead"
		data, err := json.Marshal(openDisk{Pool: disk.pool, Image: ceph.Ref{Namespace: namespace}, Address: address})
		err = errors.Join(err, os.MkdirAll(dir, 0o700), os.WriteFile(filepath.Join(dir, stateName), data, 0o600))
		if err := errors.Join(err, d.PutKey(t.Context(), "ceph", namespace, validKey())); err != nil {
			t.Fatal(err)
		}
	}
	list, err := d.ListKeys(t.Context(), "ceph", "")
	if err != nil || len(list.Keys) != 4 {
		t.Fatalf("got %+v (%v), want four keys", list, err)
	}
	for _, key := range list.Keys {
		var want []netip.Addr
		if key.Namespace == metalv1.VMNamespace("running") {
			want = append(want, address)
		}
		if !slices.Equal(key.OpenFrom, want) {
			t.Errorf("%s is open from %v, want %v", key.Namespace, key.OpenFrom, want)
		}
	}
}
