//go:build integration

package qemu

import (
	"context"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"freehold.dev/freehold/internal/metal/vm"
)

func TestAcceleratorProbe(t *testing.T) {
	h, err := Detect(t.Context(), DetectConfig{UID: 200000, GID: 200000})
	if err != nil {
		t.Fatal(err)
	}
	if !strings.HasPrefix(h.Machine, "pc-q35-") || h.Version == "" || h.CPU.Features == "" {
		t.Errorf("Detect = %+v", h)
	}
	cred := syscall.Credential{Uid: 200000, Gid: 200000}
	if !runsGuest(t.Context(), h.Binary, "tcg", cred) {
		t.Error("probe failed under emulation")
	}
	original := probe
	defer func() { probe = original }()
	// Replace the reset vector with HLT to simulate a broken KVM.
	probe = append([]byte{}, original...)
	copy(probe[0xf0:], []byte{0xf4})
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
	defer cancel()
	if runsGuest(ctx, h.Binary, "tcg", cred) {
		t.Error("probe succeeded with a hung guest")
	}
	if _, err := os.Stat("/dev/kvm"); err != nil && h.Accelerator == vm.KVM {
		t.Error("KVM enabled without /dev/kvm")
	}
}
