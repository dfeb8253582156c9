//go:build integration

package qemu

import (
	"context"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"
)

func TestTheProbeTellsAWorkingProcessorFromOthers(t *testing.T) {
	h, err := Detect(t.Context(), DetectConfig{UID: 200000, GID: 200000})
	if err != nil {
		t.Fatal(err)
	}
	if !strings.HasPrefix(h.Machine, "pc-q35-") || h.Version == "" || h.TSCKHz == 0 {
		t.Errorf("found: %+v", h)
	}
	as := syscall.Credential{Uid: 200000, Gid: 200000}
	if !runsGuest(t.Context(), h.Binary, "tcg", as) {
		t.Error("the probe does not run under emulation, which works everywhere")
	}
	whole := probe
	defer func() { probe = whole }()
	// Without its reset vector it gets nowhere, as on a host whose KVM does not run guests: it hangs, or ends elsewhere.
	probe = append([]byte{}, whole...)
	copy(probe[0xf0:], []byte{0xf4})
	ctx, cancel := probeContext(t)
	defer cancel()
	if runsGuest(ctx, h.Binary, "tcg", as) {
		t.Error("a guest that gets nowhere is taken for one that runs")
	}
	if _, err := os.Stat("/dev/kvm"); err != nil && h.KVM {
		t.Error("KVM works without its device")
	}
	if h.MicroVM && !h.KVM {
		t.Error("a microvm is used under emulation")
	}
}

// probeContext ends soon: what never ends need not be waited for long.
func probeContext(t *testing.T) (context.Context, context.CancelFunc) {
	t.Helper()
	return context.WithTimeout(t.Context(), 3*time.Second)
}
