package qemu

import (
	"testing"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu/launcher"
	"freehold.dev/freehold/internal/metal/vm"
)

func TestStopGraceMatchesShutdownGrace(t *testing.T) {
	if launcher.StopGrace != vm.ShutdownGrace {
		t.Errorf("launcher.StopGrace = %s, want %s", launcher.StopGrace, vm.ShutdownGrace)
	}
}
