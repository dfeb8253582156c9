//go:build integration && soak

//soak:part region

package atlas

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestVirtualMachinesSurviveKills(t *testing.T) {
	s := startSandbox(t)
	s.freehold("wait host/h1 host/h2 --for=ready")
	s.freehold("create vm a %s --wait", small)

	for name, kill := range map[string]func(sandbox){"the server": sandbox.killServer, "metald": sandbox.killHosts} {
		s.run(name+" is killed during create, migrate and delete", func(s sandbox) {
			s.freehold("create vm victim %s", small)
			wait.Until(s, "the VM is placed", func() (string, bool) { host := s.vm("victim").Host; return host, host != "" })
			kill(s)
			s.converged("a", "victim")
			s.get("victim", "/hostname")

			migration, err := client.Migrations(s.client).Create(s.Context(), &atlasv1.Migration{Spec: atlasv1.MigrationSpec{VirtualMachine: "victim"}})
			s.must(err)
			wait.Until(s, "the migration has started", func() (*atlasv1.Migration, bool) {
				m, err := client.Migrations(s.client).Get(s.Context(), migration.Metadata.Name)
				return m, err == nil && m.Status.Destination != ""
			})
			kill(s)
			s.converged("a", "victim")
			s.get("a", s.meshRequest("victim"))

			_, err = client.VirtualMachines(s.client).Delete(s.Context(), "victim", client.DeleteOptions{})
			s.must(err)
			kill(s)
			s.converged("a")
		})
	}
}

func TestTenantSurvivesLossOfEachHost(t *testing.T) {
	s := startTenant(t, 0)
	s.endpointHost(3)
	for _, host := range []string{"h1", "h2", "h3"} {
		revive := s.surviveLossOf(host)
		s.endpointHost(2)
		revive()
		s.endpointHost(3)
		s.freehold("wait host/%s tenant/prod --for=ready --timeout 5m", host)
	}
}

func TestTenantFormsWhenFirstVMAppearsLast(t *testing.T) {
	s := startSandbox(t)
	s.freehold("wait host/h1 host/h2 --for=ready")
	s.freehold("create tenant prod --provider atlas --control-planes 3 --workers 0")
	address := wait.Until(s, "the first VM has an address", func() (string, bool) {
		vm, err := client.VirtualMachines(s.client).Get(s.Context(), "prod-control-plane-0")
		if err != nil {
			return err.Error(), false
		}
		return vm.Status.PublicIPv4.String(), vm.Status.PublicIPv4.IsValid()
	})

	// To the server, a VM that it cannot reach has not booted yet.
	s.must(exec.Command("ip", "rule", "add", "to", address, "unreachable").Run())
	unblock := sync.OnceFunc(func() { s.must(exec.Command("ip", "rule", "delete", "to", address, "unreachable").Run()) })
	defer unblock()
	wait.Until(s, "the other two machines are connected", func() (string, bool) {
		connected := s.freehold("get machines -o jsonpath={.items[*].status.connected}")
		return connected, strings.Count(connected, "true") == 2
	})
	unblock()

	s.freehold("wait tenant/prod --timeout 10m")
	wait.Until(s, "three control planes on two hosts raise the warning that the README describes", func() (string, bool) {
		reasons := s.freehold("get tenant prod -o jsonpath={.status.conditions[*].reason}")
		return reasons, strings.Contains(reasons, "SharedHost")
	})
}

func (s sandbox) killServer() {
	s.Helper()
	s.server.Kill()
	s.start()
}

// killHosts kills each metald. The sandbox restarts them.
func (s sandbox) killHosts() {
	s.Helper()
	wait.Until(s, "a metald is killed", func() (killed []string, ok bool) {
		lists, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", s.server.PID()))
		for _, list := range lists {
			children, _ := os.ReadFile(list)
			for child := range strings.FieldsSeq(string(children)) {
				name, _ := os.ReadFile("/proc/" + child + "/comm")
				if pid, _ := strconv.Atoi(child); string(name) == "metald\n" && syscall.Kill(pid, syscall.SIGKILL) == nil {
					killed = append(killed, child)
				}
			}
		}
		return killed, len(killed) > 0
	})
}
