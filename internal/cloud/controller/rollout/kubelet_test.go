package rollout

import (
	"fmt"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

func TestCompareNode(t *testing.T) {
	for name, c := range map[string]struct {
		bootID, imageTag string // as the machine reports them
		ready            string
		cniMissing       bool
		want             string // substring of the error
	}{
		"current":                {bootID: "a", imageTag: "1.35.0", ready: "True"},
		"previous boot":          {bootID: "b", imageTag: "1.35.0", ready: "True", want: "since the reboot"},
		"previous kubelet":       {bootID: "a", imageTag: "1.35.1", ready: "True", want: "still shows v1.35.0"},
		"image variant":          {bootID: "a", imageTag: "1.35.0-fat", ready: "True"},
		"tag is not a version":   {bootID: "a", imageTag: "latest", ready: "True"},
		"boot ID is unavailable": {imageTag: "1.35.0", ready: "True"},
		"not ready":              {bootID: "a", imageTag: "1.35.0", ready: "False", want: "is not ready"},
		"no CNI":                 {bootID: "a", imageTag: "1.35.0", ready: "False", cniMissing: true},
		"no CNI, no kubelet":     {bootID: "a", imageTag: "1.35.0", ready: "Unknown", cniMissing: true, want: "stopped updating"},
		"no CNI, old kubelet":    {bootID: "a", imageTag: "1.35.1", ready: "False", cniMissing: true, want: "still shows"},
	} {
		var node kubeprobe.Node
		node.Status.NodeInfo.BootID = "a"
		node.Status.NodeInfo.KubeletVersion = "v1.35.0"
		node.Status.Conditions = []kubeprobe.NodeCondition{{Type: "Ready", Status: c.ready}}
		err := compareNode(&node, machineapi.Observation{BootID: c.bootID, KubernetesVersion: c.imageTag}, c.cniMissing)
		if (err == nil) != (c.want == "") || !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("%s: error = %v, want %q", name, err, c.want)
		}
	}
}
