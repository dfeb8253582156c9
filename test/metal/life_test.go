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

	"freehold.dev/freehold/internal/testkit/wait"
)

// Public addresses of VMs in the world.
func public(n int) string { return fmt.Sprintf("192.0.2.%d", 100+n) }

// bootID is that of the guest at the address.
func (r *region) bootID(address string) string { r.t.Helper(); return r.page(address, "/boot-id") }

// onlyProcess answers the process id of the one QEMU.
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
	h.t.Fatalf("not one QEMU: %v", h.processes())
	return 0
}

func TestAVirtualMachinesLife(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	address := public(1)
	secret := secretOf("user data")
	spec := h.spec(address)
	spec["user_data"] = "#!/bin/sh\n# " + secret + "\necho made > /made-by-user-data\n"
	spec["hostname"] = "web-1"

	created := h.call(http.StatusAccepted, http.MethodPut, vm("web"), spec)
	if created.number("desired", "generation") != 1 {
		t.Errorf("created with %s", created.text)
	}
	ready := h.settled("web")
	if ready.word("observed", "phase") != "ready" {
		t.Errorf("settled in %s", ready.text)
	}
	boot := r.bootID(address)
	if got := r.page(address, "/hostname"); got != "web-1" {
		t.Errorf("the guest's name is %q", got)
	}

	t.Run("outlives its host daemon", func(t *testing.T) {
		h.kill()
		if got := r.bootID(address); got != boot {
			t.Errorf("booted anew while metald was away: %s, before %s", got, boot)
		}
		h.start()
		h.settled("web")
		if got := r.bootID(address); got != boot {
			t.Errorf("booted anew when metald came back: %s, before %s", got, boot)
		}
	})
	t.Run("the same again changes nothing", func(t *testing.T) {
		again := h.spec(address) // with other signatures
		again["user_data"], again["hostname"] = spec["user_data"], spec["hostname"]
		if a := h.call(http.StatusAccepted, http.MethodPut, vm("web"), again); a.number("desired", "generation") != 1 {
			t.Errorf("%s", a.text)
		}
		again["memory_mib"] = 160
		if a := h.call(http.StatusConflict, http.MethodPut, vm("web"), again); a.word("error", "code") != "conflict" {
			t.Errorf("%s", a.text)
		}
	})
	t.Run("a restart happens once", func(t *testing.T) {
		h.call(http.StatusAccepted, http.MethodPost, vm("web")+"/restart", nil)
		h.settled("web")
		wait.NoError(t, "another boot", func() error {
			if got, err := r.guestPage(address, "/boot-id"); err != nil || got == boot {
				return fmt.Errorf("%s, %w", got, err)
			}
			return nil
		})
		boot = r.bootID(address)
		h.kill()
		h.start()
		h.settled("web")
		if got := r.bootID(address); got != boot {
			t.Errorf("restarted twice: %s, then %s", boot, got)
		}
	})
	t.Run("a killed QEMU comes back", func(t *testing.T) {
		if err := syscall.Kill(h.onlyProcess(), syscall.SIGKILL); err != nil {
			t.Fatal(err)
		}
		wait.NoError(t, "another boot", func() error {
			if got, err := r.guestPage(address, "/boot-id"); err != nil || got == boot {
				return fmt.Errorf("%s, %w", got, err)
			}
			return nil
		})
		h.settled("web")
		boot = r.bootID(address)
	})
	t.Run("paused and resumed", func(t *testing.T) {
		h.call(http.StatusAccepted, http.MethodPut, vm("web")+"/power", map[string]any{"state": "paused"})
		h.settled("web")
		if _, err := r.guestPage(address, "/"); err == nil {
			t.Error("a paused guest answers")
		}
		h.call(http.StatusAccepted, http.MethodPut, vm("web")+"/power", map[string]any{"state": "running"})
		h.settled("web")
		if got := r.bootID(address); got != boot {
			t.Errorf("booted anew: %s, before %s", got, boot)
		}
	})
	t.Run("its disk grows while it runs, its memory at the next start", func(t *testing.T) {
		h.call(http.StatusAccepted, http.MethodPut, vm("web")+"/disk", map[string]any{"disk_mib": 320})
		h.settled("web")
		a := h.call(http.StatusAccepted, http.MethodPut, vm("web")+"/compute", map[string]any{"cpu_millicores": 500, "memory_mib": 160})
		if a.at("observed", "restart_required") != true && a.number("observed", "generation") == a.number("desired", "generation") {
			t.Errorf("%s", a.text)
		}
		h.until("web", "it has to be restarted", func(a *answer) bool { return a.at("observed", "restart_required") == true })
		h.call(http.StatusAccepted, http.MethodPost, vm("web")+"/restart", nil)
		h.settled("web")
		wait.NoError(t, "more memory", func() error {
			page, err := r.guestPage(address, "/")
			if err != nil || !strings.Contains(page, `"memory_kib"`) {
				return fmt.Errorf("%s %w", page, err)
			}
			return nil
		})
	})
	t.Run("stopped stays stopped", func(t *testing.T) {
		h.call(http.StatusAccepted, http.MethodPut, vm("web")+"/power", map[string]any{"state": "stopped"})
		h.settled("web")
		if p := h.processes(); len(p) > 0 {
			t.Errorf("stopped, with %v", p)
		}
		if a := h.call(http.StatusConflict, http.MethodPost, vm("web")+"/restart", nil); a.word("error", "code") != "conflict" {
			t.Errorf("%s", a.text)
		}
		h.call(http.StatusAccepted, http.MethodPut, vm("web")+"/power", map[string]any{"state": "running"})
		h.settled("web")
		r.bootID(address)
	})
	t.Run("deleted is gone", func(t *testing.T) {
		h.call(http.StatusAccepted, http.MethodDelete, vm("web"), nil)
		h.gone("web")
		h.noLeaks()
	})
	t.Run("nothing secret is in the log", func(t *testing.T) {
		for _, word := range []string{"SECRET", secret} {
			if strings.Contains(h.logs.String(), word) {
				t.Errorf("the log has %q", word)
			}
		}
	})
}

func TestADiskImageBoots(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	spec := h.spec(public(1))
	spec["memory_mib"] = 256
	spec["image"] = map[string]any{
		"ref": "guest-disk@1", "architecture": "amd64", "boot": "disk", "cmdline": "", "cache_image": true,
		"rootfs": r.images.source("disk.qcow2"), "kernel": nil, "initrd": nil,
	}
	h.call(http.StatusAccepted, http.MethodPut, vm("disk"), spec)
	h.settled("disk")
	r.bootID(public(1))
}

func TestMain(m *testing.M) {
	if os.Geteuid() != 0 {
		fmt.Fprintln(os.Stderr, "these tests make network namespaces and VMs: run them as root")
		os.Exit(1)
	}
	os.Exit(m.Run())
}
