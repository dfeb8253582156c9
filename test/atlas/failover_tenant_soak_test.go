//go:build integration && soak

//soak:part failover

package atlas

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/testkit/wait"
)

const failoverNodeGroup = `kind: NodeGroup
tenant: prod
metadata:
  name: control-plane
  labels: {rezuscloud.io/role: controlplane}
spec:
  count: 1
  providerClass: atlas
  providerConfig: {storagePool: ceph, failover: true}
`

// The tenant has one control plane, so its API answers only if that machine returns with its disk.
func TestTenantMachineFailsOver(t *testing.T) {
	s := newSandbox(t, t.TempDir())
	s.flags = []string{"--ceph"}
	s.start()
	s.freehold("wait host/h1 host/h2 storage-pool/ceph --for=ready")
	manifest := filepath.Join(s.dir, "group.yaml")
	s.must(os.WriteFile(manifest, []byte(failoverNodeGroup), 0o600))
	s.freehold("create tenant prod --provider atlas")
	s.freehold("apply -f %s", manifest)
	s.freehold("wait tenant/prod --for=ready --timeout 10m")
	s.freehold("kubeconfig prod --file %s", filepath.Join(s.dir, "kubeconfig"))
	nodeIsReady := func() (string, bool) {
		out, ok := s.getNodes(5 * time.Second)
		return out, ok && strings.Count(out, " Ready ") == 1
	}
	wait.Until(s, "the node is ready", nodeIsReady)
	identities := func() string {
		return s.freehold("get vms -o jsonpath={.items[*].metadata.uid}") + s.freehold("get machines -t prod -o jsonpath={.items[*].metadata.uid}")
	}
	before := identities()
	name := strings.TrimSpace(s.freehold("get vms -o jsonpath={.items[*].metadata.name}"))
	lost := s.vm(name).Host

	died := time.Now()
	s.powerOff(lost)
	wait.Within(s, 3*time.Minute, "the machine runs on another host", func() (atlasv1.VirtualMachineStatus, bool) {
		vm := s.vm(name)
		return vm, runsElsewhere(vm, lost)
	})
	wait.Until(s, "the node is ready again", nodeIsReady)
	s.Logf("kubectl worked again %s after host %s died", time.Since(died).Round(time.Second), lost)

	s.powerOn(lost)
	s.waitRecovered("host/" + lost)
	s.freehold("wait tenant/prod --for=ready")
	s.converged(name)
	if after := identities(); after != before {
		s.Errorf("the machine was replaced: the UIDs have changed from %s to %s", before, after)
	}
}
