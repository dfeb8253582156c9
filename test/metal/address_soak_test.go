//go:build integration && soak

//soak:part vm-scenarios

package metal

import (
	"net/http"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestAddressOfVMOnAnotherHostIsNotClaimed(t *testing.T) {
	t.Parallel()
	p := newPair(t)
	p.a.create("first", p.a.spec(p.address))
	p.a.waitConverged("first")

	p.b.create("second", p.b.spec(p.address))
	o := p.b.until("second", "fails", func(v *metalv1.VM) bool { return v.Observed.Error != nil }).Observed
	explained := o.Error.Reason == metalv1.ReasonAddressInUse && o.Error.Address.String() == p.address && strings.Contains(o.Error.Message, "MAC")
	if !explained || o.StartedAt != nil {
		t.Errorf("want a conflict and no process: %s", toJSON(o))
	}

	p.b.must(p.b.atlas().SetNetwork(t.Context(), "second", p.b.spec(public(2)).Network))
	p.b.until("second", "runs", func(v *metalv1.VM) bool { return v.Observed.State == metalv1.StateRunning && v.Observed.Error == nil })
}

func TestRunningVMKeepsItsAddressUntilTheNewOneIsFree(t *testing.T) {
	t.Parallel()
	p := newPair(t)
	r, old, free := p.b.region, public(2), public(3)
	p.a.create("rival", p.a.spec(p.address))
	p.b.create("web", p.b.spec(old))
	p.a.waitConverged("rival")
	boot := r.bootID(old)
	setAddress := func(address string) {
		p.b.must(p.b.atlas().SetNetwork(t.Context(), "web", p.b.spec(address).Network))
	}
	wantServing := func(address string) {
		t.Helper()
		if got := r.bootID(address); got != boot {
			t.Fatalf("%s has the boot ID %s, want %s", address, got, boot)
		}
	}

	setAddress(p.address)
	v := p.b.waitError("web", metalv1.CodeConflict)
	if v.Observed.Error.Address.String() != p.address || v.Observed.NetworkGeneration >= v.Desired.Generation {
		t.Errorf("want a conflict and a network that is not applied: %s", toJSON(v))
	}
	wantServing(old)
	p.b.kill()
	p.b.start()
	wantServing(old)
	_, err := p.b.try(http.MethodPut, vmPath("web")+"/metadata", metalv1.Metadata{Metadata: map[string]string{"metald": "restarted"}})
	pathtest.Must(t, err)
	wait.Until(t, "the guest reaches the metadata service", func() (string, bool) {
		page := r.page(old, "/metadata")
		return page, strings.Contains(page, "restarted")
	})

	p.b.reboot()
	boot = r.bootID(old)

	for _, address := range []string{old, free} {
		setAddress(address)
		p.b.until("web", "has "+address, func(v *metalv1.VM) bool {
			return v.Observed.Error == nil && v.Observed.NetworkGeneration == v.Desired.Generation
		})
		wantServing(address)
	}

	// The host no longer answers for the old address.
	p.a.must(p.a.atlas().SetNetwork(t.Context(), "rival", p.a.spec(old).Network))
	p.a.waitConverged("rival")
}

// reboot restarts a host with one VM, without the process, the namespace and the rules that it had.
func (h *host) reboot() {
	h.t.Helper()
	process := h.onlyProcess()
	h.kill()
	pathtest.Must(h.t, syscall.Kill(process, syscall.SIGKILL))
	wait.Until(h.t, "QEMU has exited", func() (map[string][]string, bool) {
		left := h.processes()
		return left, len(left) == 0
	})
	script := "ip netns delete $(basename /run/netns/fh-" + h.prefix + "*) && nft flush ruleset"
	pathtest.Must(h.t, h.in(exec.Command("sh", "-c", script).Run))
	h.start()
}
