package controller_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
)

var oneDrive = metalv1.Devices{CDDrives: 1}

func disc(digit string) metalv1.CD {
	return metalv1.CD{Source: metalv1.ImageSource{URL: "https://example.com/" + digit, SHA256: strings.Repeat(digit, 64)}}
}

// setDevices changes the VM "a".
func (r *fixture) setDevices(devices metalv1.Devices, cds ...metalv1.CD) {
	r.t.Helper()
	ok[*vm.Record](r)(r.SetDevices(context.Background(), "a", metalv1.DeviceUpdate{Devices: devices, CDs: cds}))
	r.settle()
}

func (r *fixture) wantDisc(ref string) {
	r.t.Helper()
	if got := r.host.Machine("a").CDs[0].RootFS; got != ref {
		r.t.Fatalf("the drive has %q, want %q", got, ref)
	}
}

// withDisc returns a host with a running VM "a" that has disc 1.
func withDisc(t *testing.T) *fixture {
	t.Helper()
	r := newFixture(t)
	spec := testSpec()
	spec.Devices = oneDrive
	spec.CDs = []metalv1.CD{disc("1")}
	r.host.AddImage(spec.Image)
	r.create("a", spec)
	r.settle()
	if state := r.host.Instance("a").State; state != vm.Absent {
		t.Fatalf("the VM is %s without its disc", state)
	}
	r.host.FinishDownloads()
	r.settle()
	r.wantDisc(vm.CDImage(disc("1")).Ref)
	return r
}

func TestImageURLIsRefreshedWithoutARestart(t *testing.T) {
	r := withDisc(t)
	r.host.OnLaunch = func(string, vm.Machine) { t.Error("the VM was restarted") }
	original := *testSpec().Image.RootFS
	renewed := metalv1.ImageSource{URL: original.URL + "?signature=new", SHA256: original.SHA256}
	for _, source := range []metalv1.ImageSource{renewed, disc("9").Source} { // the second is another file
		update := metalv1.DeviceUpdate{Devices: oneDrive, CDs: []metalv1.CD{disc("1")}, Image: &metalv1.ImageSpec{RootFS: &source}}
		record := ok[*vm.Record](r)(r.SetDevices(t.Context(), "a", update))
		r.settle()
		if got := *record.Spec.Image.RootFS; got != renewed {
			t.Errorf("the image is %+v, want %+v", got, renewed)
		}
	}
}

func TestDiscsChangeWithoutARestart(t *testing.T) {
	r := withDisc(t)
	r.host.OnLaunch = func(string, vm.Machine) { t.Error("the VM was restarted") }
	r.setDevices(oneDrive, disc("2"))
	r.wantDisc("")
	err := r.store.Update(t.Context(), func(tx store.Tx) error {
		_, err := vm.LockSource(tx, "a", "m")
		return err
	})
	if !errors.Is(err, vm.ErrConflict) {
		t.Fatalf("migration during the change: %v, want a conflict", err)
	}
	r.host.FinishDownloads()
	r.settle()
	r.wantDisc(vm.CDImage(disc("2")).Ref)

	r.setDevices(oneDrive)
	r.wantDisc("")
	r.want(r.get("a"), metalv1.StateRunning)
	if pinned := r.host.Pinned("a"); !slices.Equal(pinned, []string{testSpec().Image.Ref}) {
		t.Errorf("pinned images are %v, want only the base image", pinned)
	}
}

func TestDiskGrowsWhileADiscDownloads(t *testing.T) {
	r := withDisc(t)
	r.setDevices(oneDrive, disc("2"))
	sizeMiB := 2 * testSpec().DiskMiB
	ok[*vm.Record](r)(r.SetDisk(t.Context(), "a", metalv1.Disk{DiskMiB: sizeMiB}))
	r.settle()
	if got := r.host.Disk("a").Bytes >> 20; got != sizeMiB {
		t.Errorf("the disk has %d MiB, want %d", got, sizeMiB)
	}
}

func TestFailedDiscIsReportedAndBlocksNothing(t *testing.T) {
	r := withDisc(t)
	ref := vm.CDImage(disc("2")).Ref
	r.host.FailImage(ref, image.ErrUnavailable)
	r.setDevices(oneDrive, disc("2"))
	r.wantStoredFault("a", metalv1.StateRunning, "CD drive 0")
	sizeMiB := 2 * testSpec().DiskMiB
	generation := ok[*vm.Record](r)(r.SetDisk(t.Context(), "a", metalv1.Disk{DiskMiB: sizeMiB})).Spec.Generation
	r.settle()
	if got := r.host.Disk("a").Bytes >> 20; got != sizeMiB {
		t.Errorf("the disk has %d MiB, want %d", got, sizeMiB)
	}

	renewed := disc("2")
	renewed.Source.URL += "?signature=new"
	r.host.FailImage(ref, nil)
	r.host.AddImage(vm.CDImage(renewed))
	r.setDevices(oneDrive, renewed)
	r.wantDisc(ref)
	if got := r.get("a").Status.Generation; got != generation {
		t.Errorf("the generation is %d after a new URL, want %d", got, generation)
	}
}

func TestDiscStaysInItsDriveIfTheLibraryLosesIt(t *testing.T) {
	r := withDisc(t)
	ref := vm.CDImage(disc("1")).Ref
	r.host.FailImage(ref, image.ErrUnavailable)
	r.start()
	r.settle()
	r.wantStoredFault("a", metalv1.StateRunning, "CD drive 0")
	r.wantDisc(ref)
}

func TestDevicesChangeAtTheNextStart(t *testing.T) {
	r := newFixture(t)
	slot := r.running("a").Spec.Slot
	nics := []metalv1.BridgedNIC{{Bridge: "br0", MAC: "52:54:00:00:00:01"}}
	r.setDevices(metalv1.Devices{BridgedNICs: nics})
	if a, _ := r.host.Attached(slot); len(a.Bridged) > 0 || !r.get("a").Status.RestartRequired {
		t.Fatalf("the VM is %s on %v, want it to await a restart", describe(r.get("a").Status), a.Bridged)
	}
	ok[*vm.Record](r)(r.Restart(t.Context(), "a"))
	r.advance(vm.ShutdownGrace)
	r.want(r.get("a"), metalv1.StateRunning)
	if got := r.host.Machine("a").Hardware.Devices.BridgedNICs; !slices.Equal(got, nics) {
		t.Errorf("the process has the interfaces %v, want %v", got, nics)
	}
	r.checkInvariants()
}

func TestInvalidDevicesNameTheField(t *testing.T) {
	r := newFixture(t)
	r.create("a", testSpec())
	nic := metalv1.BridgedNIC{Bridge: "br0", MAC: "52:54:00:00:00:01"}
	for field, update := range map[string]metalv1.DeviceUpdate{
		"devices.secure_boot":            {Devices: metalv1.Devices{SecureBoot: true}},
		"devices.cd_drives":              {Devices: metalv1.Devices{CDDrives: 3}},
		"devices.boot_order[0]":          {Devices: metalv1.Devices{BootOrder: []metalv1.BootDevice{metalv1.BootFromFirstCD}}},
		"devices.bridged_nics[1].index":  {Devices: metalv1.Devices{BridgedNICs: []metalv1.BridgedNIC{nic, nic}}},
		"devices.bridged_nics[0].bridge": {Devices: metalv1.Devices{BridgedNICs: []metalv1.BridgedNIC{{Bridge: "../x", MAC: nic.MAC}}}},
		"devices.bridged_nics[0].mac":    {Devices: metalv1.Devices{BridgedNICs: []metalv1.BridgedNIC{{Bridge: "br0", MAC: nic.MAC + ",romfile=x"}}}},
		"cds[0].drive":                   {CDs: []metalv1.CD{disc("1")}},
		"cds[0].source.sha256":           {Devices: oneDrive, CDs: []metalv1.CD{disc("x")}},
	} {
		if _, err := r.SetDevices(t.Context(), "a", update); err == nil || !strings.Contains(err.Error(), field+":") {
			t.Errorf("got %v, want an error for %s", err, field)
		}
	}
}
