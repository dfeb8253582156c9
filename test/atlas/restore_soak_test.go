//go:build integration && soak

//soak:part host-faults

package atlas

import (
	"testing"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

func TestNewServerAdoptsVMs(t *testing.T) {
	s := startSandbox(t)
	s.freehold("wait host/h1 host/h2 --for=ready")
	s.freehold("create vm a %s --group pair --labels app=web --wait", small)
	s.freehold("create vm b %s --group pair --labels app=web --wait", small)
	boot := s.get("a", "/boot-id")
	s.freehold("migrate vm a --wait") // the manifest has to move too
	s.freehold("create load-balancer web --selector app=web --port 80 --wait")
	lb := s.loadBalancer("web")
	url := "http://" + lb.Spec.Address.String()

	w := s.replaceServer("", "a")
	s.freehold("wait host/h1 host/h2 --for=ready")
	wait.NoError(s, "the load balancer is found", func() error {
		_, err := client.Differences(s.client).Get(s.Context(), "loadbalancer-"+lb.Metadata.UID)
		return err
	})
	s.awaitServedBy(url, "a", "b")
	s.Log(s.freehold("get differences"))
	s.acceptAll("a", "b")
	s.freehold("wait lb/web --for=ready")
	s.awaitServedBy(url, "a", "b")
	if host := s.loadBalancer("web").Status.Host; host != lb.Status.Host {
		t.Errorf("the address moved from %s to %s", lb.Status.Host, host)
	}
	s.freehold("delete lb web")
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
