//go:build integration

package atlas

import (
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestTenantSurvivesDrain(t *testing.T) {
	s := startSandbox(t)
	s.freehold("wait host/h1 host/h2 --for=ready")
	s.Log(s.freehold("create tenant prod --provider atlas --control-planes 3 --workers 1 --wait --timeout 10m"))
	kubeconfig := filepath.Join(s.dir, "kubeconfig")
	s.freehold("kubeconfig prod --file %s", kubeconfig)
	nodes := func() (string, bool) {
		out, err := exec.Command(proctest.Tool(t, "kubectl"), "--kubeconfig", kubeconfig, "--cache-dir", filepath.Join(s.dir, "kubectl"),
			"--request-timeout", "30s", "get", "nodes").CombinedOutput()
		return string(out), err == nil && strings.Count(string(out), " Ready ") == 4
	}
	wait.Until(t, "all nodes are ready", nodes)

	vms, err := client.VirtualMachines(s.client).List(t.Context(), client.ListOptions{})
	s.must(err)
	var names []string
	boots, used := map[string]string{}, map[string]bool{}
	for _, vm := range vms.Items {
		name := vm.Metadata.Name
		names, boots[name], used[vm.Status.Host] = append(names, name), s.get(name, "/boot-id"), true
	}
	if len(used) != len(hosts) {
		t.Fatalf("the tenant uses only the hosts %v", used)
	}

	// The first control plane serves the Kubernetes endpoint.
	host := s.vm(names[0]).Host
	drain := proctest.Start(t, s.command("freehold", "drain", "host", host, "--wait", "--timeout", "10m"))
	requests := 0
	for ; drain.Running(); requests++ {
		if out, ok := nodes(); !ok {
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
}
