package cli

import (
	"testing"

	"freehold.dev/freehold/internal/atlas/atlastest"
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
