package qemu

import (
	"errors"
	"os"
	"testing"
	"time"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu/launcher"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestRemoveWaitsForRevokedLauncher(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		h, err := New(Config{BaseDir: t.TempDir(), UIDBase: 1})
		if err != nil {
			t.Fatal(err)
		}
		defer h.Close()
		if err := os.Mkdir(h.vmDir("a"), 0o700); err != nil {
			t.Fatal(err)
		}
		claim, err := launcher.NewClaim(h.vmDir("a"), 1)
		if err != nil {
			t.Fatal(err)
		}
		if err := h.Remove(t.Context(), "a"); !errors.Is(err, vm.ErrConflict) {
			t.Errorf("Remove with a launcher that hangs = %v, want a conflict", err)
		}
		time.AfterFunc(time.Second, func() { claim.Release() })
		if err := h.Remove(t.Context(), "a"); err != nil {
			t.Errorf("Remove with a launcher that exits = %v, want nil", err)
		}
	})
}
