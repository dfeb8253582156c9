package status

import (
	"testing"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
)

func TestAPIServerError(t *testing.T) {
	var (
		ready   = kubeprobe.Result{Available: true, Ready: true}
		unready = kubeprobe.Result{Available: true, Message: "unready"}
		silent  = kubeprobe.Result{Message: "silent"}
	)
	for name, c := range map[string]struct {
		endpoint kubeprobe.Result
		reports  []apiServerReport
		noDrains bool
		want     string
	}{
		"recovered":           {endpoint: silent, reports: []apiServerReport{{"a", "", ready}, {"b", "", silent}}},
		"not probed":          {endpoint: ready, want: "stored"},
		"rebooted since":      {endpoint: ready, reports: []apiServerReport{{"a", "earlier", ready}}, want: "stored"},
		"a peer responds":     {endpoint: ready, reports: []apiServerReport{{"a", "", silent}, {"b", "", ready}}, want: "silent"},
		"fails its own check": {endpoint: ready, reports: []apiServerReport{{"a", "", unready}}, want: "unready"},
		"all are down":        {endpoint: silent, reports: []apiServerReport{{"a", "", silent}}, want: "silent"},
		"port firewalled":     {endpoint: ready, reports: []apiServerReport{{"a", "", silent}, {"b", "", silent}}},
		"API hidden":          {endpoint: silent, reports: []apiServerReport{{"a", "", silent}}, noDrains: true},
	} {
		var m cloud.Machine
		m.Name = "a"
		m.Status.APIServerError = "stored"
		v := view{Snapshot: &cluster.Snapshot{Tenant: &cloud.Tenant{}}, probe: probeResult{api: c.endpoint, apiServers: c.reports}}
		v.Tenant.Spec.Drain.Disabled = c.noDrains
		if got := v.apiServerError(&m); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}
