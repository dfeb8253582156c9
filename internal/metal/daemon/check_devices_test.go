package daemon

import (
	"testing"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu"
)

func TestTPMOnOtherFileSystemsNeedsConsent(t *testing.T) {
	for _, allowed := range []bool{false, true} {
		cfg := Config{BaseDir: "/proc/metald", AllowUnsyncedTPM: allowed}
		machine := qemu.Host{Config: cfg.detectConfig(), TPM: "sh"}
		if offered := machine.Features().TPM; offered != allowed {
			t.Errorf("with allow-unsynced-tpm=%v, the host offers a TPM: %v", allowed, offered)
		}
	}
}
