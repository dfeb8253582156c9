package storage_test

import (
	"reflect"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestAllStateIsInstalledAsItWasRead(t *testing.T) {
	fx := newFixture(t)
	r, _ := plainVM(t.Context(), "a")
	r.Spec.RestorePoints = []vm.RestorePoint{{ID: "first", Layers: map[string]int{metalv1.BootDiskName: 1}}}
	r.Spec.Restore.State = metalv1.RestoreCommitted
	state := func(label string) storage.DeviceState {
		return storage.DeviceState{FirmwareVars: []byte(label + " variables"), TPM: []byte(label + " keys")}
	}
	want := storage.AllDeviceState{Live: state("live"), Restore: state("next"), RestorePoints: map[string]storage.DeviceState{"first": state("past")}}
	version := fx.disks.LiveStateVersion("a")
	for range 2 {
		if err := fx.disks.InstallAllState(r, want); err != nil {
			t.Fatal(err)
		}
	}
	if got, err := fx.disks.ReadAllState(r); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %q and the error %v", got, err)
	}
	if fx.disks.LiveStateVersion("a") == version {
		t.Error("the version has not changed")
	}
}

func TestVersionOfARecentWriteDoesNotLast(t *testing.T) {
	fx := newFixture(t)
	r, _ := plainVM(t.Context(), "a")
	if err := fx.disks.InstallAllState(r, storage.AllDeviceState{Live: storage.DeviceState{FirmwareVars: []byte("variables")}}); err != nil {
		t.Fatal(err)
	}
	writtenBy := time.Now()
	bubble.Test(t, func(t *testing.T) {
		early := fx.disks.LiveStateVersion("a") // virtual time starts before the write
		<-time.After(time.Until(writtenBy) + time.Second)
		if fx.disks.LiveStateVersion("a") == early {
			t.Error("another write in the same tick would go unnoticed")
		}
	})
}
