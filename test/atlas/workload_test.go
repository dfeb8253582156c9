//go:build integration

package atlas

import (
	"context"
	"fmt"
	"os/exec"
	"strings"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// startWorkload starts writing records to a VM's public address. The guest keeps each one on its boot
// disk and on the named volumes.
func (s sandbox) startWorkload(name string, volumes ...string) *workload.Client {
	s.Helper()
	target := workload.OnDisks(workload.HTTP{URL: "http://" + s.vm(name).PublicIPv4.String()}, volumes...)
	vms := client.VirtualMachines(s.client) // a restart of the server replaces s.client
	return workload.Start(s, target, func(ctx context.Context) (bool, error) {
		vm, err := vms.Get(ctx, name)
		if err != nil {
			return false, err
		}
		return readyCondition(vm.Status.Readiness).Status == meta.ConditionTrue, nil
	})
}

func readyCondition(r meta.Readiness) meta.Condition {
	if c := meta.FindCondition(r.Conditions, meta.ConditionReady); c != nil {
		return *c
	}
	return meta.Condition{}
}

func (s sandbox) ip(format string, args ...any) string {
	s.Helper()
	return proctest.Run(s, exec.Command("ip", strings.Fields(fmt.Sprintf(format, args...))...))
}

// prefix returns the prefix of the names of a host's devices and namespaces.
func (s sandbox) prefix(host string) string {
	return s.id() + map[string]string{"h1": "a", "h2": "b", "h3": "c"}[host]
}

func (s sandbox) namespace(host string) string { return "fh-" + s.prefix(host) + "host" }

// unplug takes down a host's switch port until the returned function is called. By then the LAN has
// forgotten where the host's VMs are.
func (s sandbox) unplug(host string) (plug func()) {
	s.Helper()
	port := "fhdev" + s.prefix(host)
	s.ip("link set %s down", port)
	wait.Until(s, "the host loses its carrier", func() (string, bool) {
		link := s.ip("-n %s link show eth0", s.namespace(host))
		return link, !strings.Contains(link, "state UP")
	})
	return func() {
		s.ip("neighbor flush dev fhdev%s", s.id())
		s.ip("link set %s up", port)
	}
}
