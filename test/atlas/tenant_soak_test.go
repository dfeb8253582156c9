//go:build integration && soak

//soak:part region

package atlas

import (
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestTenantSurvivesDrain(t *testing.T) {
	s := startTenant(t, 1)
	nodes := func() (string, bool) {
		out, ok := s.getNodes(30 * time.Second)
		return out, ok && strings.Count(out, " Ready ") == 4
	}
	wait.Until(t, "all nodes are ready", nodes)

	vms, err := client.VirtualMachines(s.client).List(t.Context(), client.ListOptions{})
	s.must(err)
	var names []string
	boots := map[string]string{}
	for _, vm := range vms.Items {
		name := vm.Metadata.Name
		names, boots[name] = append(names, name), s.get(name, "/boot-id")
	}

	host := s.endpointHost(3)
	drain := proctest.Start(t, s.command("freehold", "drain", "host", host, "--wait", "--timeout", "10m"))
	requests := 0
	// The move of the endpoint's address breaks the connection that is open at that moment. Nothing else may fail.
	interrupted := false
	for ; drain.Running(); requests++ {
		endpoint, err := client.LoadBalancers(s.client).Get(t.Context(), "prod-api")
		s.must(err)
		moveIsPending := endpoint.Status.Host == host
		out, ok := nodes()
		switch {
		case ok:
		case moveIsPending && !interrupted:
			interrupted = true
			t.Logf("kubectl get nodes while the endpoint moved:\n%s", out)
		default:
			t.Errorf("kubectl get nodes during the drain:\n%s", out)
		}
	}
	if err := drain.Wait(); err != nil {
		t.Fatalf("drain: %v", err)
	}
	t.Logf("kubectl ran %d times during the drain:\n%s", requests, drain.Output())
	s.converged(names...)
	for _, name := range names {
		if s.vm(name).Host == host || s.get(name, "/boot-id") != boots[name] {
			t.Errorf("VM %s did not move live: %+v", name, s.vm(name))
		}
	}

	s.freehold("delete tenant prod --timeout 10m")
	s.converged()
	wait.Until(t, "the endpoint is deleted", func() (string, bool) {
		left := s.freehold("get load-balancers -o name")
		return left, !strings.Contains(left, "prod-api")
	})
}
