package cli

import (
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// withCeph is like withHosts, and adds the storage pool "ceph".
func withCeph(t *testing.T, test func(*testing.T, *shell, *atlastest.Region)) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		s.file("key", atlastest.CephKey)
		s.okLine("create storage-pool ceph --ceph-monitors 192.0.2.1 --ceph-pool vms --ceph-user server --ceph-key-file key --wait")
		test(t, s, r)
	})
}

func TestFailoverPlan(t *testing.T) {
	withCeph(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		words := func(command string) string { return strings.Join(strings.Fields(s.okLine(command)), " ") }
		s.okLine("create vm big --image debian --storage-pool ceph --memory 5Gi --wait")
		if out := s.ok("status"); strings.Contains(strings.ToLower(out), "failover") {
			t.Errorf("no VM asks for failover, but the status is:\n%s", out)
		}
		has(t, words("describe host h1"), "big stays down: failover is off")

		has(t, s.okLine("set vm big --failover"), "virtual-machine/big has failover turned on")
		has(t, s.ok("describe", "vm", "big"), "failover: true")
		has(t, words("status"), "Warning: the region cannot absorb", "1 of 1 VM with", "h1 big no host can take", "h2: insufficient memory")
		want(t, s.ok("status", "-o", "jsonpath={.failover.atRisk} {.failover.hosts[0].atRisk[0].name}"), "1 big")

		s.okLine("set vm big --failover=false")
		s.okLine("create vm db --image debian --storage-pool ceph --failover --wait")
		has(t, words("status"), "can absorb the loss of any one host: 1 VM with", "1 VM without failover")
		has(t, words("describe host h2"), "db starts on h1")
		s.refuses(map[string]string{"set vm db": "failover", "set vm db --failover false": "--failover=false"})
	})
}

func TestDescribeShowsFailover(t *testing.T) {
	withCeph(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		describes := func(object, text string) string {
			var out string
			wait.Within(t, 2*time.Minute, object+" has "+text, func() (string, bool) {
				out = strings.Join(strings.Fields(s.ok("describe", object)), " ")
				return out, strings.Contains(out, text)
			})
			return out
		}
		s.okLine("create vm big --image debian --storage-pool ceph --failover --memory 5Gi --wait")
		s.okLine("cordon host h2")
		s.okLine("create vm db --image debian --storage-pool ceph --failover --wait")
		s.okLine("uncordon host h2")
		r.Host("h1").SetPower(atlastest.Off)
		describes("vm/db", "from: h1")
		describes("host/h1", "Fenced True")
		has(t, describes("vm/big", "insufficient memory"), "FailedOver False")
	})
}

func TestSurviveHostLossPageWorks(t *testing.T) {
	const page = "how-to/survive-host-loss.md"
	withCeph(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		s.ok("create", "image", "debian-13", "--file", "disk.raw")
		s.okLine("create vm web --image debian --storage-pool ceph --wait")
		outputs := codeBlocks(t, page, "text")
		has(t, s.runPage(page), outputs[:4]...) // the rest is the output of the demo
	})
}
