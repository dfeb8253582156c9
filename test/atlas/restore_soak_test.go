//go:build integration && soak

//soak:part host-faults

package atlas

import (
	"testing"

	"freehold.dev/freehold/internal/testkit/workload"
)

func TestNewServerAdoptsVMs(t *testing.T) {
	s := startSandbox(t)
	s.freehold("wait host/h1 host/h2 --for=ready")
	s.freehold("create vm a %s --group pair --wait", small)
	s.freehold("create vm b %s --group pair --wait", small)
	boot := s.get("a", "/boot-id")
	s.freehold("migrate vm a --wait") // the manifest has to move too

	w := s.replaceServer("", "a")
	s.acceptAll("a", "b")
	s.get("b", s.meshRequest("a"))
	s.freehold("create vm-snapshot adopted --vm a --wait")
	s.freehold("migrate vm a --wait")
	w.Finish(workload.Limits{})
	if s.get("a", "/boot-id") != boot {
		t.Error("the guest rebooted")
	}

	s.freehold("delete vm b")
	s.freehold("create vm copy --snapshot adopted --wait")
	s.get("copy", "/hostname")
	s.freehold("stop vm a --wait")
	s.freehold("start vm a --wait")
	s.get("a", "/hostname")
	s.converged("a", "copy")
}
