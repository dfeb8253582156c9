package cli

import (
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/server/servertest"
)

func TestAttachAndMoveAddress(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		s.ok("delete", "address-pool", "lan")
		has(t, s.transcript("create vm web --image debian --wait"), "freehold create address-pool", "freehold attach address web")
		s.ok("create", "vm", "next", "--image", "debian", "--wait")
		has(t, s.fails("attach", "address", "web"), "there is no address pool")
		s.ok("create", "address-pool", "lan", "--range", "192.0.2.100-192.0.2.103")
		has(t, s.ok("attach", "address", "web", "--wait"), "at 192.0.2.100")
		has(t, s.fails("attach", "address", "web", "--from", "next"), "next has no public address")
		has(t, s.ok("attach", "address", "next", "--from", "web", "--wait"), "ip-192-0-2-100 created", "at 192.0.2.100")
		has(t, s.ok("attach", "address", "web", "--from", "next", "--wait"), "at 192.0.2.100")
		s.file("web.yaml", "{kind: VirtualMachine, metadata: {name: web}, spec: {image: debian}}")
		s.ok("apply", "-f", "web.yaml")
		has(t, s.ok("attach", "address", "web", "--wait"), "at 192.0.2.100")
		has(t, s.ok("detach", "address", "web", "--wait"), "at mesh address")
	})
}

func TestAddressMoveIsAtomic(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		s.ok("create", "vm", "web", "--image", "debian", "--wait")
		s.file("next.yaml", "{kind: VirtualMachine, metadata: {name: next}, spec: {image: debian, network: {egress: mesh}}}")
		s.ok("apply", "-f", "next.yaml")
		s.ok("wait", "vm/next")
		get := func(object, path string) string { return s.ok("get", object, "-o", "jsonpath={"+path+"}") }
		address := strings.TrimSpace(get("vm/web", ".status.publicIPv4"))
		has(t, s.fails("attach", "address", "next", "--from", "missing"), "missing", "not found")
		has(t, s.fails("attach", "address", "next", "--from", "web"), "must be uplink")
		want(t, get("vm/web", ".spec.network.addressPool"), "lan")

		// The command ends before the host has dropped the address.
		s.ok("patch", "vm", "next", "-p", `{"spec": {"network": {"egress": "uplink"}}}`)
		r.Host("h1").SetDown(true)
		s.ok("attach", "address", "next", "--from", "web", "--timeout", "1s")
		r.Host("h1").SetDown(false)
		s.ok("wait", "vm/web", "vm/next")
		want(t, get("vm/next", ".status.publicIPv4"), address)
		want(t, get("address-pool/lan", ".status.allocated"), "1")

		// A tenant's machine neither gives its address away nor takes another.
		s.ok("attach", "address", "web", "--wait")
		s.putMachine(worker, cloudv1.MachineStatus{})
		servertest.Put(t, s.server, cloud.Machines, worker, func(m *cloud.Machine) { m.Spec.ManagementAddress = address })
		has(t, s.fails("attach", "address", "web", "--from", "next"), "is machine prod-worker-0")
		has(t, s.fails("attach", "address", "next", "--from", "web"), "is machine prod-worker-0")
	})
}

func TestStatusListsWhatNeedsAttention(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		s.ok("create", "vm", "web", "--image", "debian", "--wait")
		want(t, s.ok("status", "-o", "jsonpath={.status}"), "ok")
		r.Host("h1").SetDown(true)
		s.ok("wait", "vm/web", "--for=unknown")
		want(t, s.ok("status", "-o", "jsonpath={.status}"), "needs attention")
		has(t, s.ok("status"), "host/h1: failing", "Check that metald is running", "host h1 is unreachable", "freehold describe virtual-machine/web")
	})
}
