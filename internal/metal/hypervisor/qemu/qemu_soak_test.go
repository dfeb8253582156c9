//go:build integration && soak

//soak:part guests

package qemu_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestBootFromDiskWithEachFirmware(t *testing.T) {
	t.Parallel()
	for _, uefi := range []bool{true, false} {
		t.Run(fmt.Sprintf("uefi=%v", uefi), func(t *testing.T) {
			t.Parallel()
			r := qemutest.New(t)
			installed := r.Config.Host.InstalledUEFI(false)
			if installed == nil {
				t.Fatal("UEFI firmware not found: install ovmf")
			}
			template := installed.Vars
			m := r.Machine("a", 1, diskBytes)
			m.Boot, m.Kernel, m.Initrd, m.Cmdline, m.Compute.MemoryMiB = metalv1.BootDisk, "", "", "", 256
			r.Pin(&m, map[bool]metalv1.Firmware{true: metalv1.FirmwareUEFI, false: metalv1.FirmwareBIOS}[uefi])
			content, err := os.ReadFile(filepath.Join(os.Getenv("FREEHOLD_GUEST"), "disk.qcow2"))
			if err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(m.Disk.Path, content, 0o600); err != nil {
				t.Fatal(err)
			}
			if err := r.Launch(t.Context(), m); err != nil {
				t.Fatal(err)
			}
			serial := filepath.Join(filepath.Dir(m.Disk.Path), "serial.log")
			wait.Until(t, "the guest is ready", func() ([]byte, bool) {
				log, err := os.ReadFile(serial)
				return log, err == nil && bytes.Contains(log, []byte(" is ready: "))
			})
			vars, err := os.ReadFile(filepath.Join(filepath.Dir(m.Disk.Path), "vars.fd"))
			if !uefi {
				if !errors.Is(err, os.ErrNotExist) {
					t.Errorf("BIOS boot created vars.fd: %v", err)
				}
				return
			}
			if err != nil {
				t.Fatal(err)
			}
			if fresh, err := os.ReadFile(template); err != nil || bytes.Equal(fresh, vars) {
				t.Errorf("UEFI variables were not persisted: %v", err)
			}
		})
	}
}

// overlay creates layer n of the backing chain.
func overlay(r *qemutest.Rig, m vm.Machine, n int) string {
	below := fmt.Sprintf("disk.%d.qcow2", n-1)
	path := filepath.Join(filepath.Dir(m.Disk.Path), fmt.Sprintf("disk.%d.qcow2", n))
	r.QEMUImg("create", "-q", "-f", "qcow2", "-u", "-b", below, "-F", "qcow2", path, strconv.FormatInt(m.Disk.Bytes, 10))
	r.Own(path, m.Slot)
	return path
}

func TestSwitchAndFlattenDuringWrites(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	m := r.Machine("a", 1, diskBytes)
	g := r.Start(m)
	g.Run("write 0 %d 1", 4*mib)
	g.Send(fmt.Sprintf("write %d %d 2", 8*mib, 12*mib))
	const layers = 4
	var top string
	for n := 1; n <= layers; n++ {
		top = overlay(r, m, n)
		for range 2 {
			if err := r.SwitchOverlays(t.Context(), "a", map[int]string{0: top}); err != nil {
				t.Fatal(err)
			}
		}
		if i := r.MustProbe("a"); i.Disk != top || i.State != vm.Running {
			t.Fatalf("instance after switch = %+v", i)
		}
	}
	// A failed switch keeps the active layer.
	if err := os.Remove(overlay(r, m, layers+1)); err != nil {
		t.Fatal(err)
	}
	if err := r.SwitchOverlays(t.Context(), "a", map[int]string{0: filepath.Join(filepath.Dir(top), "disk.5.qcow2")}); err == nil {
		t.Fatal("SwitchOverlay accepted a missing file")
	}
	if i := r.MustProbe("a"); i.Disk != top {
		t.Fatalf("active layer = %s", i.Disk)
	}
	r.Close()
	r.Open()
	if i := r.MustProbe("a"); i.Disk != top {
		t.Fatalf("active layer after restart = %s", i.Disk)
	}
	flattened := func() bool {
		done, err := advanceMerge(t.Context(), r, m, top)
		if err != nil {
			t.Fatal(err)
		}
		return done
	}
	if flattened() {
		t.Fatal("the merge was finalized by the call that started it")
	}
	// A switch cancels the flatten job, which can then be restarted.
	top = overlay(r, m, layers+1)
	if err := r.SwitchOverlays(t.Context(), "a", map[int]string{0: top}); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the chain is flat", func() (vm.Instance, bool) { return r.MustProbe("a"), flattened() })
	if g.Receive() != "written" {
		t.Fatal("the guest could not write")
	}
	if i := r.MustProbe("a"); i.Disk != top {
		t.Fatalf("active layer after flatten = %s", i.Disk)
	}
	for n := 1; n <= layers; n++ {
		if err := os.Remove(filepath.Join(filepath.Dir(top), fmt.Sprintf("disk.%d.qcow2", n))); err != nil {
			t.Fatal(err)
		}
	}
	check := func(g *qemutest.Guest) {
		t.Helper()
		if g.Run("sum 0 %d", 4*mib) != qemutest.Sum(1, 4*mib) || g.Run("sum %d %d", 8*mib, 12*mib) != qemutest.Sum(2, 12*mib) {
			t.Fatal("disk checksum mismatch")
		}
	}
	check(g)
	// The remaining files must hold the complete disk.
	if err := r.Kill(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(filepath.Join(filepath.Dir(top), "serial.log")); err != nil {
		t.Fatal(err)
	}
	m.Disk.Path = top
	check(r.Start(m))
}

// This deadlocks QEMU 7.2 if the root disk has an I/O thread.
func TestPauseDuringBlockJob(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	m := r.Machine("a", 1, diskBytes)
	m.DiskLimits.IOPS = 500
	g := r.Start(m)
	must := func(err error) {
		t.Helper()
		if err != nil {
			log, _ := os.ReadFile(filepath.Join(filepath.Dir(m.Disk.Path), "qemu.log"))
			t.Fatalf("%v: %s", err, log)
		}
	}
	ctx := t.Context()
	must(r.SwitchOverlays(ctx, "a", map[int]string{0: overlay(r, m, 1)}))
	for n := 2; n < 30; n++ {
		g.Send(fmt.Sprintf("write %d %d %d", n*mib/2, mib/2, n))
		top := overlay(r, m, n)
		must(r.SwitchOverlays(ctx, "a", map[int]string{0: top}))
		for done := false; !done; {
			var err error
			done, err = advanceMerge(ctx, r, m, top)
			must(err)
			must(r.Pause(ctx, "a"))
			must(r.Resume(ctx, "a"))
		}
		g.Receive()
	}
	for n := 2; n < 30; n++ {
		if g.Run("sum %d %d", n*mib/2, mib/2) != qemutest.Sum(uint64(n), mib/2) {
			t.Errorf("write %d is lost", n)
		}
	}
}

// advanceMerge takes one step of merging all layers but the first into top.
func advanceMerge(ctx context.Context, r *qemutest.Rig, m vm.Machine, top string) (done bool, _ error) {
	base := filepath.Base(m.Disk.Path)
	if header, err := qcow2.Read(top); err == nil && header.Backing == base {
		return true, r.EndFlatten(ctx, m.ID)
	}
	return false, r.Flatten(ctx, m.ID, top, m.Disk.Path, base)
}
