//go:build integration

package metal

import (
	"fmt"
	"net/http"
	"os"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/wait"
)

// public returns the nth public address on the external network.
func public(n int) string { return fmt.Sprintf("192.0.2.%d", 100+n) }

func (r *region) bootID(address string) string { r.t.Helper(); return r.page(address, "/boot-id") }

// onlyProcess returns the PID of the host's only QEMU process.
func (h *host) onlyProcess() int {
	h.t.Helper()
	for _, pids := range h.processes() {
		if len(pids) == 1 {
			pid, err := strconv.Atoi(pids[0])
			if err != nil {
				h.t.Fatal(err)
			}
			return pid
		}
	}
	h.t.Fatalf("want exactly one QEMU, got %v", h.processes())
	return 0
}

func TestLifecycle(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	address := public(1)
	secret := newSecret("user data")
	spec := h.spec(address)
	spec.UserData = "#!/bin/sh\n# " + secret + "\necho made > /made-by-user-data\n"
	spec.Hostname = "web-1"

	created := h.create("web", spec)
	if created.Desired.Generation != 1 {
		t.Errorf("created VM: %s", toJSON(created))
	}
	ready := h.waitConverged("web")
	if ready.Observed.Phase != metalv1.PhaseReady {
		t.Errorf("converged VM: %s", toJSON(ready))
	}
	boot := r.bootID(address)
	if got := r.page(address, "/hostname"); got != "web-1" {
		t.Errorf("guest hostname = %q", got)
	}

	t.Run("survives a daemon crash", func(t *testing.T) {
		h.kill()
		if got := r.bootID(address); got != boot {
			t.Errorf("guest rebooted while metald was down: %s, was %s", got, boot)
		}
		h.start()
		h.waitConverged("web")
		if got := r.bootID(address); got != boot {
			t.Errorf("guest rebooted when metald restarted: %s, was %s", got, boot)
		}
	})
	t.Run("create is idempotent", func(t *testing.T) {
		again := h.spec(address) // with renewed signatures
		again.UserData, again.Hostname = spec.UserData, spec.Hostname
		if v := h.create("web", again); v.Desired.Generation != 1 {
			t.Error(toJSON(v))
		}
		again.MemoryMiB = 160
		if a := h.call(http.StatusConflict, http.MethodPut, vmPath("web"), again); a.Text("error.code") != "conflict" {
			t.Errorf("%s", a.Body)
		}
	})
	t.Run("a restart happens once", func(t *testing.T) {
		h.must(h.atlas().RestartVM(t.Context(), "web"))
		h.waitConverged("web")
		wait.NoError(t, "another boot", func() error {
			if got, err := r.guestPage(address, "/boot-id"); err != nil || got == boot {
				return fmt.Errorf("%s, %w", got, err)
			}
			return nil
		})
		boot = r.bootID(address)
		h.kill()
		h.start()
		h.waitConverged("web")
		if got := r.bootID(address); got != boot {
			t.Errorf("restarted twice: %s, then %s", boot, got)
		}
	})
	t.Run("killed QEMU is restarted", func(t *testing.T) {
		if err := syscall.Kill(h.onlyProcess(), syscall.SIGKILL); err != nil {
			t.Fatal(err)
		}
		wait.NoError(t, "another boot", func() error {
			if got, err := r.guestPage(address, "/boot-id"); err != nil || got == boot {
				return fmt.Errorf("%s, %w", got, err)
			}
			return nil
		})
		h.waitConverged("web")
		boot = r.bootID(address)
	})
	t.Run("paused and resumed", func(t *testing.T) {
		h.setPower("web", metalv1.PowerPaused)
		h.waitConverged("web")
		if _, err := r.guestPage(address, "/"); err == nil {
			t.Error("paused guest responded")
		}
		h.setPower("web", metalv1.PowerRunning)
		h.waitConverged("web")
		if got := r.bootID(address); got != boot {
			t.Errorf("rebooted: %s, was %s", got, boot)
		}
		// The pause lasted until a connection attempt timed out, which takes ten seconds.
		wait.Until(t, "the guest's clock catches up", func() (time.Duration, bool) {
			date, _ := http.ParseTime(r.guestAPI(address).Do(http.MethodGet, "/boot-id", nil).Header.Get("Date"))
			return time.Since(date), time.Since(date).Abs() < 3*time.Second
		})
	})
	t.Run("disk grows online and memory at restart", func(t *testing.T) {
		h.must(h.atlas().SetDisk(t.Context(), "web", 320))
		h.waitConverged("web")
		v := h.must(h.atlas().SetCompute(t.Context(), "web", metalv1.Compute{CPUMillicores: 500, MemoryMiB: 160}))
		if !v.Observed.RestartRequired && v.Observed.Generation == v.Desired.Generation {
			t.Error(toJSON(v))
		}
		h.until("web", "restart required", func(v *metalv1.VM) bool { return v.Observed.RestartRequired })
		h.must(h.atlas().RestartVM(t.Context(), "web"))
		h.waitConverged("web")
		wait.NoError(t, "more memory", func() error {
			page, err := r.guestPage(address, "/")
			if err != nil || !strings.Contains(page, `"memory_kib"`) {
				return fmt.Errorf("%s %w", page, err)
			}
			return nil
		})
	})
	t.Run("stop and start", func(t *testing.T) {
		h.setPower("web", metalv1.PowerStopped)
		h.waitConverged("web")
		if p := h.processes(); len(p) > 0 {
			t.Errorf("stopped VM has processes %v", p)
		}
		if a := h.call(http.StatusConflict, http.MethodPost, vmPath("web")+"/restart", nil); a.Text("error.code") != "conflict" {
			t.Errorf("%s", a.Body)
		}
		h.setPower("web", metalv1.PowerRunning)
		h.waitConverged("web")
		r.bootID(address)
	})
	t.Run("delete", func(t *testing.T) {
		h.must(h.atlas().DeleteVM(t.Context(), "web"))
		h.waitDeleted("web")
		h.noLeaks()
	})
	t.Run("log has no secrets", func(t *testing.T) {
		for _, word := range []string{"SECRET", secret} {
			if strings.Contains(h.logs.String(), word) {
				t.Errorf("the log has %q", word)
			}
		}
	})
}

func TestDiskBoot(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	spec := h.spec(public(1))
	spec.MemoryMiB = 256
	spec.Image = metalv1.ImageSpec{
		Ref: "guest-disk@1", Architecture: "amd64", Boot: metalv1.BootDisk, CacheImage: true, RootFS: r.images.source("disk.qcow2"),
	}
	h.create("disk", spec)
	h.waitConverged("disk")
	r.bootID(public(1))
}

func TestMain(m *testing.M) {
	if os.Geteuid() != 0 {
		fmt.Fprintln(os.Stderr, "these tests need root to create network namespaces and VMs")
		os.Exit(1)
	}
	os.Exit(m.Run())
}
