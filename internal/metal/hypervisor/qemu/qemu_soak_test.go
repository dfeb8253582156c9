//go:build integration && soak

package qemu_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"testing"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestADiskBootsByItsOwnLoader(t *testing.T) {
	t.Parallel()
	for _, uefi := range []bool{true, false} {
		t.Run(fmt.Sprintf("uefi=%v", uefi), func(t *testing.T) {
			t.Parallel()
			r := qemutest.New(t)
			if r.Config.Host.Firmware == nil {
				t.Fatal("this machine has no UEFI firmware: install ovmf")
			}
			template := r.Config.Host.Firmware.Vars
			if !uefi {
				r.Close()
				r.Config.Host.Firmware = nil
				r.Open()
			}
			m := r.Machine("a", 1, diskBytes)
			m.Boot, m.Kernel, m.Initrd, m.Cmdline, m.Compute.MemoryMiB = image.BootDisk, "", "", "", 256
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
					t.Errorf("firmware variables without firmware: %v", err)
				}
				return
			}
			if err != nil {
				t.Fatal(err)
			}
			if fresh, err := os.ReadFile(template); err != nil || bytes.Equal(fresh, vars) {
				t.Errorf("the firmware keeps nothing: %v", err)
			}
		})
	}
}

// overlay makes the next file of the chain.
func overlay(r *qemutest.Rig, m vm.Machine, n int) string {
	below := fmt.Sprintf("disk.%d.qcow2", n-1)
	path := filepath.Join(filepath.Dir(m.Disk.Path), fmt.Sprintf("disk.%d.qcow2", n))
	r.QEMUImg("create", "-q", "-f", "qcow2", "-u", "-b", below, "-F", "qcow2", path, strconv.FormatInt(m.Disk.Bytes, 10))
	r.Own(path, m.Slot)
	return path
}

func TestOverlaysAreSwitchedAndFlattenedWhileTheGuestWrites(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	m := r.Machine("a", 1, diskBytes)
	g := r.Start(m)
	g.Ask("write 0 %d 1", 4*mib)
	g.Send(fmt.Sprintf("write %d %d 2", 8*mib, 12*mib))
	const layers = 4
	var top string
	for n := 1; n <= layers; n++ {
		top = overlay(r, m, n)
		for range 2 {
			if err := r.SwitchOverlay(t.Context(), "a", top); err != nil {
				t.Fatal(err)
			}
		}
		if i := r.Look("a"); i.Disk != top || i.State != vm.Running {
			t.Fatalf("switched, it is %+v", i)
		}
	}
	// Killed in the middle of a switch: the file was added, and nothing else.
	if err := os.Remove(overlay(r, m, layers+1)); err != nil {
		t.Fatal(err)
	}
	if err := r.SwitchOverlay(t.Context(), "a", filepath.Join(filepath.Dir(top), "disk.5.qcow2")); err == nil {
		t.Fatal("switched to a file that is not there")
	}
	if i := r.Look("a"); i.Disk != top {
		t.Fatalf("it writes to %s", i.Disk)
	}
	r.Close()
	r.Open()
	if i := r.Look("a"); i.Disk != top {
		t.Fatalf("seen anew, it writes to %s", i.Disk)
	}
	flattened := func(backing string) bool {
		done, err := r.Flatten(t.Context(), "a", m.Disk.Path, backing)
		if err != nil {
			t.Fatal(err)
		}
		return done
	}
	if flattened("disk.0.qcow2") {
		t.Fatal("four layers are no flat chain")
	}
	// A switch ends the flattening; the chain is whole, and flattened again.
	top = overlay(r, m, layers+1)
	if err := r.SwitchOverlay(t.Context(), "a", top); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the chain is flat", func() (vm.Instance, bool) { return r.Look("a"), flattened("disk.0.qcow2") })
	if g.Answer() != "written" {
		t.Fatal("the guest could not write")
	}
	if i := r.Look("a"); i.Disk != top {
		t.Fatalf("flat, it writes to %s", i.Disk)
	}
	for n := 1; n <= layers; n++ {
		if err := os.Remove(filepath.Join(filepath.Dir(top), fmt.Sprintf("disk.%d.qcow2", n))); err != nil {
			t.Fatal(err)
		}
	}
	check := func(g *qemutest.Guest) {
		t.Helper()
		if g.Ask("sum 0 %d", 4*mib) != qemutest.Sum(1, 4*mib) || g.Ask("sum %d %d", 8*mib, 12*mib) != qemutest.Sum(2, 12*mib) {
			t.Fatal("the disk does not have what the guest wrote")
		}
	}
	check(g)
	// And on the host: the files that are left are the disk.
	if err := r.Kill(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(filepath.Join(filepath.Dir(top), "serial.log")); err != nil {
		t.Fatal(err)
	}
	m.Disk.Path = top
	check(r.Start(m))
}
