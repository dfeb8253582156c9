package repair

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
)

func TestVolumesThatPreventARepair(t *testing.T) {
	const hostname = "kubernetes.io/hostname"
	node := new(kubeprobe.Node)
	node.Metadata.Name = "dead"
	node.Metadata.Labels = map[string]string{hostname: "dead", "openebs.io/nodename": "dead", "zone": "h1"}
	term := func(key, operator, value string) string {
		return fmt.Sprintf(`{"matchExpressions":[{"key":%q,"operator":%q,"values":[%q]}]}`, key, operator, value)
	}
	pinned := func(terms ...string) string {
		return `"nodeAffinity":{"required":{"nodeSelectorTerms":[` + strings.Join(terms, ",") + `]}}`
	}
	here, elsewhere := term(hostname, "In", "dead"), term(hostname, "In", "other")
	for _, test := range []struct {
		spec    string
		node    *kubeprobe.Node
		refused bool
	}{
		{`"csi":{"driver":"` + cloudv1.CSIDriver + `"}`, node, false},
		{`"nfs":{"server":"nas"}`, node, true},
		{`"csi":{"driver":"driver.longhorn.io"}`, node, true},
		{`"hostPath":{"path":"/var/data"}`, node, true},
		{pinned(here), node, true},
		{pinned(elsewhere), node, false},
		{pinned(elsewhere), nil, true},
		{pinned(elsewhere, here), node, true},
		{pinned(term(hostname, "NotIn", "other")), node, true},
		{pinned(term("openebs.io/nodename", "In", "other")), node, false},
		{pinned(term("zone", "In", "h2")), node, true},
		{pinned(term("missing", "In", "other")), node, true},
	} {
		var volumes []kubeprobe.PersistentVolume
		if err := json.Unmarshal([]byte(`[{"spec":{`+test.spec+`}}]`), &volumes); err != nil {
			t.Fatal(err)
		}
		if err := checkVolumes(volumes, test.node); (err != nil) != test.refused {
			t.Errorf("%s: got %v, want refused = %t", test.spec, err, test.refused)
		}
	}
}
