package status

import (
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
)

func TestNodeOfAnotherBootIsNotTrusted(t *testing.T) {
	for name, tt := range map[string]struct {
		nodeBoot               string
		connected, unreachable bool
	}{
		"current":                {nodeBoot: "2", connected: true},
		"restored":               {nodeBoot: "1", connected: true, unreachable: true},
		"rebooted while cut off": {nodeBoot: "3"},
	} {
		m := &cloud.Machine{Status: cloudv1.MachineStatus{Role: cloudv1.RoleControlPlane, BootID: "2", Connected: tt.connected}}
		m.Status.Network.Hostname = "a"
		var node kubeprobe.Node
		node.Metadata.Name = "a"
		node.Status.NodeInfo.BootID = tt.nodeBoot
		if got := unreachableNodes([]*cloud.Machine{m}, []kubeprobe.Node{node})[bootOf(m)]; got != tt.unreachable {
			t.Errorf("%s: unreachable = %v", name, got)
		}
	}
}
