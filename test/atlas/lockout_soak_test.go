//go:build integration && soak

//soak:part host-faults

package atlas

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// TestServerCannotLockItselfOut relays the server's connections to a host through a guest of that host, as
// if the server ran in that guest.
func TestServerCannotLockItselfOut(t *testing.T) {
	s := startSandbox(t)
	s.freehold("wait host/h1 host/h2 --for=ready")
	s.freehold("create vm a %s --wait", small)
	vm := s.vm("a")
	boot := s.get("a", "/boot-id")
	host, err := client.Hosts(s.client).Get(s.Context(), vm.Host)
	s.must(err)
	address := host.Status.Registration.Address
	relay := fmt.Sprintf("busybox setsid busybox nc -ll -p 9100 -e /bin/busybox nc %s 9000 </dev/null >/dev/null 2>&1 &", address)
	proctest.Run(s, s.command("freehold", "ssh", "a", relay))
	proctest.Run(s, exec.Command("nft", fmt.Sprintf(
		"table ip relay { chain out { type nat hook output priority -100; ip daddr %s tcp dport 9000 dnat to %s:9100; }; }", address, vm.PublicIPv4)))
	t.Cleanup(func() { _ = exec.Command("nft", "delete table ip relay").Run() })
	awaitMessage := func(text string) {
		s.Helper()
		wait.Until(s, "the VM reports "+text, func() (string, bool) {
			message := readyCondition(s.vm("a").Readiness).Message
			return message, strings.Contains(message, text)
		})
	}

	// The VM has never had the access, so only a command on its host can give it.
	s.killServer()
	s.freehold(`patch vm a -p {"spec":{"managementAccess":true}}`)
	awaitMessage("host " + vm.Host)
	wait.NoError(s, "the restarted metald grants the access", func() error {
		return s.command("metald", "vm", "allow-management", vm.ID, "--base-dir", s.baseDir(vm.Host)).Run()
	})
	s.freehold("wait vm/a --for=ready")

	for _, change := range []struct{ request, remedy, undo string }{
		{`{"managementAccess":false}`, "spec.managementAccess", `{"managementAccess":true}`},
		{`{"network":{"firewall":{"ingress":[{"protocol":"any"}]}}}`, "spec.network.firewall", `{"network":{"firewall":null}}`},
		{`{"power":"stopped"}`, "start the VM again", `{"power":"running"}`},
		{`{"hardware":{"nicModel":"e1000"}}`, "spec.hardware", `{"hardware":{"nicModel":"virtio"}}`},
	} {
		s.freehold(`patch vm a -p {"spec":%s}`, change.request)
		awaitMessage(change.remedy)
		s.freehold(`patch vm a -p {"spec":%s}`, change.undo)
		s.freehold("wait vm/a --for=ready")
	}
	s.freehold("create vm-snapshot before --vm a --wait")
	for _, command := range []string{"migrate vm a --mode cold --wait", "rollback vm a --snapshot before --yes --wait"} {
		s.fails(s.command("freehold", strings.Fields(command)...), "the server runs in this VM")
		s.freehold("wait vm/a --for=ready")
	}
	s.freehold("delete vm-snapshot before")
	_, err = client.VirtualMachines(s.client).Delete(s.Context(), "a", client.DeleteOptions{})
	s.must(err)
	awaitMessage("the deletion continues")
	s.get("a", fmt.Sprintf("/dial?addr=%s:9000", address))
	if s.get("a", "/boot-id") != boot {
		s.Error("the guest rebooted")
	}

	// Once the server has moved out, the VM is deleted.
	proctest.Run(s, exec.Command("nft", "delete table ip relay"))
	s.killServer()
	wait.Until(s, "the VM is deleted", func() (any, bool) {
		_, err := client.VirtualMachines(s.client).Get(s.Context(), "a")
		return err, client.IsNotFound(err)
	})
}
