//go:build integration && soak

//soak:part hardware

package metal

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
	"freehold.dev/freehold/internal/metal/uefivars"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// uefiRig has a running VM with UEFI, a shared boot disk and no TPM on host a.
type uefiRig struct {
	*tpmRig
	ceph *cephCluster
}

func newUEFIRig(t *testing.T) *uefiRig {
	c := newRegion(t).startCeph(cluster.Options{})
	r := &uefiRig{tpmRig: tpmRigOn(t, c.region.newPair()), ceph: c}
	r.spec.Devices.TPM = false
	r.spec.MemoryMiB = 256
	r.spec.StoragePool = cephPool
	r.spec.Image = metalv1.ImageSpec{
		Ref: "disk@1", Architecture: "amd64", Boot: metalv1.BootDisk, Firmware: metalv1.FirmwareUEFI, RootFS: r.images.source("disk.qcow2"),
	}
	for _, namespace := range []string{metalv1.VMNamespace(migratingVM), metalv1.ImageNamespace(r.spec.Image.RootFS.SHA256)} {
		c.grant(r.a, namespace)
		c.grant(r.b, namespace)
	}
	r.a.create(migratingVM, r.spec)
	r.a.waitConverged(migratingVM)
	r.run("true", nil)
	return r
}

func (r *uefiRig) variables(h *host) []byte {
	r.t.Helper()
	data, err := os.ReadFile(filepath.Join(h.base, "vms", migratingVM, vm.FirmwareVarsFile))
	pathtest.Must(r.t, err)
	return data
}

// change reboots the guest, which runs on h, because the firmware changes its variables at each boot. It returns them
// once the pool has them.
func (r *uefiRig) change(h *host) []byte {
	r.t.Helper()
	before := r.variables(h)
	r.run("sync; (sleep 1; reboot -f) </dev/null >/dev/null 2>&1 &", nil)
	wait.Within(r.t, migrationTimeout, "the firmware changes a variable", func() (any, bool) { return nil, !bytes.Equal(r.variables(h), before) })
	r.run("true", nil)
	return r.awaitSaved(h)
}

// awaitSaved returns the variables on h once the pool has the same.
func (r *uefiRig) awaitSaved(h *host) []byte {
	r.t.Helper()
	var saved uefivars.Copy
	wait.NoError(r.t, "the pool has the variables", func() error {
		var data []byte
		err := r.outside.in(func() (err error) {
			data, err = r.ceph.Client().GetObject(r.t.Context(), metalv1.VMNamespace(migratingVM), metalv1.VariablesObject)
			return err
		})
		if err == nil {
			saved, err = uefivars.Decode(data, vm.MaxFirmwareVarsBytes)
		}
		if err == nil && !bytes.Equal(saved.Variables, r.variables(h)) {
			return errors.New("they differ")
		}
		return err
	})
	return saved.Variables
}

func TestUEFIVariablesAreSavedWithoutMetald(t *testing.T) {
	r := newUEFIRig(t)
	r.a.kill()
	want := r.change(r.a)
	// The guest is idle and the recovered VM stays stopped, so this needs no fence.
	_, err := r.b.atlas().RecoverVM(t.Context(), migratingVM, metalv1.Recovery{StoragePool: cephPool, Network: r.b.spec("").Network})
	pathtest.Must(t, err)
	r.b.waitConverged(migratingVM)
	if !bytes.Equal(r.variables(r.b), want) {
		t.Error("the recovered VM lacks the change")
	}
	r.a.start()
}

func TestUEFIVariablesFollowASharedDisk(t *testing.T) {
	r := newUEFIRig(t)
	r.power(metalv1.PowerStopped)
	first := r.awaitSaved(r.a)
	_, err := r.a.atlas().CreateRestorePoint(t.Context(), migratingVM, "point")
	pathtest.Must(t, err)
	r.power(metalv1.PowerRunning)
	r.run("true", nil)

	r.b.migrate("aborted", from(r.a, live), metalv1.MigrationReady)
	r.change(r.b)
	onDestination := r.change(r.b)
	r.b.abort("aborted")
	r.checkOwner(r.a)
	r.run("true", nil)
	// The store is a log in erased flash, which one boot on the source would fill less than two on the destination.
	if erased := []byte{0xff}; bytes.Count(r.awaitSaved(r.a), erased) >= bytes.Count(onDestination, erased) {
		t.Error("the source has booted without the destination's changes")
	}

	r.b.migrate("finished", from(r.a, live), metalv1.MigrationReady)
	if _, err := os.Stat(r.path(vm.FirmwareVarsFile + ".permit")); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("the source may still save the variables: %v", err)
	}
	r.b.send(syscall.SIGSTOP)
	r.change(r.b)
	r.b.send(syscall.SIGCONT)
	r.b.finish("finished")
	r.a, r.b = r.b, r.a
	r.checkOwner(r.a)
	r.awaitSaved(r.a)

	r.power(metalv1.PowerStopped)
	_, err = r.a.atlas().CreateRestore(t.Context(), migratingVM, "back", metalv1.RestoreSpec{RestorePoint: "point"})
	pathtest.Must(t, err)
	_, err = r.a.atlas().CommitRestore(t.Context(), migratingVM, "back")
	pathtest.Must(t, err)
	wait.Until(t, "the rollback restores the variables", func() (any, bool) { return nil, bytes.Equal(r.variables(r.a), first) })
	r.awaitSaved(r.a)
}
