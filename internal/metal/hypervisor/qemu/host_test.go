package qemu

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/testkit/pathtest"
)

func TestDetectWithoutQEMU(t *testing.T) {
	for _, binary := range []string{"/nowhere/qemu", "true"} {
		if _, err := Detect(t.Context(), DetectConfig{Binary: binary}); !errors.Is(err, ErrNoQEMU) {
			t.Errorf("%s: %v", binary, err)
		}
	}
}

func TestKVMAccess(t *testing.T) {
	device := filepath.Join(t.TempDir(), "kvm")
	stranger := os.Getuid() + 1
	if _, mayOpen := kvmAccess(device, stranger); mayOpen {
		t.Error("a missing device may be opened")
	}
	pathtest.Must(t, os.WriteFile(device, nil, 0o600))
	if _, mayOpen := kvmAccess(device, os.Getuid()); !mayOpen {
		t.Error("the owner may not open the device")
	}
	for mode, want := range map[os.FileMode]bool{0o600: false, 0o644: false, 0o660: true, 0o606: true, 0o666: true} {
		pathtest.Must(t, os.Chmod(device, mode))
		if _, mayOpen := kvmAccess(device, stranger); mayOpen != want {
			t.Errorf("mode %v: mayOpen = %t, want %t", mode, mayOpen, want)
		}
	}
}
