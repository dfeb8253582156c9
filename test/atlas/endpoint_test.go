//go:build integration

package atlas

import (
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// The host with the endpoint's address is the worst to lose, because a control plane dies with it.
func TestTenantSurvivesLossOfHost(t *testing.T) {
	s := startTenant(t, 0)
	revive := s.surviveLossOf(s.endpointHost(3))
	revive()
}

// startTenant starts a sandbox with three hosts, and the tenant prod with a control plane on each.
func startTenant(t *testing.T, workers int) sandbox {
	s := newSandbox(t, t.TempDir())
	s.startHosts(3)
	s.freehold("wait host/h1 host/h2 host/h3 --for=ready")
	s.Log(s.freehold("create tenant prod --provider atlas --control-planes 3 --workers %d --wait --timeout 10m", workers))
	s.freehold("kubeconfig prod --file %s", filepath.Join(s.dir, "kubeconfig"))
	used := s.freehold("get vms -l rezuscloud.io/role=controlplane -o jsonpath={.items[*].status.host}")
	for _, host := range []string{"h1", "h2", "h3"} {
		if !strings.Contains(used, host) {
			t.Fatalf("the control plane uses only the hosts %s", used)
		}
	}
	return s
}

// getNodes runs kubectl with the kubeconfig from when the tenant was created.
func (s sandbox) getNodes(timeout time.Duration) (string, bool) {
	out, err := exec.Command(proctest.Tool(s, "kubectl"), "--kubeconfig", filepath.Join(s.dir, "kubeconfig"),
		"--cache-dir", filepath.Join(s.dir, "kubectl"), "--request-timeout", timeout.String(), "get", "nodes").CombinedOutput()
	return string(out), err == nil
}

// endpointHost waits until n control planes serve the tenant's endpoint, and returns the host that has its address.
func (s sandbox) endpointHost(n int) string {
	s.Helper()
	return wait.Until(s, strconv.Itoa(n)+" VMs serve the endpoint", func() (atlasv1.LoadBalancerStatus, bool) {
		lb, err := client.LoadBalancers(s.client).Get(s.Context(), "prod-api")
		s.must(err)
		healthy := 0
		for _, b := range lb.Status.Backends {
			if b.Healthy {
				healthy++
			}
		}
		return lb.Status, healthy == n
	}).Host
}

// killHost disconnects a host, and kills its metald and its guests. The sandbox restarts them, but they stay
// disconnected until revive is called.
func (s sandbox) killHost(host string) (revive func()) {
	s.Helper()
	revive = s.unplug(host)
	namespaces, err := filepath.Glob("/run/netns/fh-" + s.prefix(host) + "*")
	s.must(err)
	killed := 0
	for _, path := range namespaces {
		for field := range strings.FieldsSeq(s.ip("netns pids %s", filepath.Base(path))) {
			if pid, err := strconv.Atoi(field); err == nil && syscall.Kill(pid, syscall.SIGKILL) == nil {
				killed++
			}
		}
	}
	if killed < 2 {
		s.Fatalf("killed %d processes of host %s, want its metald and a guest", killed, host)
	}
	return revive
}

// surviveLossOf kills a host, and waits until kubectl works without it.
func (s sandbox) surviveLossOf(host string) (revive func()) {
	s.Helper()
	killed := time.Now()
	revive = s.killHost(host)
	// One success proves little while the dead VM still gets its share of connections.
	const needed = 10
	recovered := wait.Until(s, "kubectl works without host "+host, func() (any, bool) {
		var first time.Duration
		for i := range needed {
			if out, ok := s.getNodes(2 * time.Second); !ok {
				return out, false
			}
			if i == 0 {
				first = time.Since(killed)
			}
		}
		return first.Round(100 * time.Millisecond), true
	})
	s.Logf("kubectl worked again %v after host %s died; the target is 15s", recovered, host)
	return revive
}
