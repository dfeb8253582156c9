//go:build integration

package test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/wait"
)

// create creates a tenant with control plane and worker groups.
func (p *server) create(t *testing.T, name string, controlPlanes, workers int) {
	t.Helper()
	p.want(http.StatusCreated, "POST", "/api/v1/tenants",
		fmt.Sprintf(`{"metadata":{"name":%q},"spec":{"kubernetesVersion":"1.35.0","talosVersion":"1.12.6"}}`, name))
	for role, count := range map[string]int{"controlplane": controlPlanes, "worker": workers} {
		if count > 0 {
			p.want(http.StatusCreated, "POST", "/api/v1/tenants/"+name+"/node-groups",
				fmt.Sprintf(`{"metadata":{"labels":{"rezuscloud.io/role":%q}},"spec":{"count":%d,"providerClass":"metal"}}`, role, count))
		}
	}
}

// change updates an object's spec, retrying on conflict.
func (p *server) change(t *testing.T, path string, change func(spec map[string]any)) {
	t.Helper()
	wait.Until(t, "PUT "+path, func() (string, bool) {
		o := p.want(http.StatusOK, "GET", path, "")
		change(o["spec"].(map[string]any))
		status, data := p.call("PUT", path, o.json())
		switch status {
		case http.StatusOK:
			return "", true
		case http.StatusConflict:
			return string(data), false
		}
		t.Fatalf("PUT %s: %d %s", path, status, data)
		return "", true
	})
}

// apply is one entry of a tenant's history of applies.
type apply struct {
	ID       string    `json:"id"`
	Result   string    `json:"result"`
	Started  time.Time `json:"startedAt"`
	Finished time.Time `json:"finishedAt"`
}

func (p *server) applies(t *testing.T, tenant string) []apply {
	t.Helper()
	status, data := p.call("GET", "/api/v1/tenants/"+tenant+"/applies", "")
	if status != http.StatusOK {
		t.Fatalf("applies of %s: %d %s", tenant, status, data)
	}
	var list struct{ Items []struct{ Status apply } }
	if err := json.Unmarshal(data, &list); err != nil {
		t.Fatal(err)
	}
	var applies []apply
	for _, item := range list.Items {
		applies = append(applies, item.Status)
	}
	return applies
}

func testConcurrentTenants(t *testing.T, tenants int) {
	sim := startSim(t, 3*tenants)
	p := startServer(t, t.TempDir())
	p.register(t, sim.Addresses)
	for i := range tenants {
		p.create(t, fmt.Sprintf("t%d", i), 1, 2)
	}
	var all [][]apply
	for i := range tenants {
		name := fmt.Sprintf("t%d", i)
		p.untilActive(t, name, 3)
		all = append(all, p.applies(t, name))
	}
	overlap := func(a, b apply) bool { return a.Started.Before(b.Finished) && b.Started.Before(a.Finished) }
	across := 0
	for i, mine := range all {
		for k, a := range mine {
			if slices.ContainsFunc(mine[k+1:], func(b apply) bool { return overlap(a, b) }) {
				t.Errorf("two applies of tenant t%d overlap: %+v", i, mine)
			}
			for _, others := range all[i+1:] {
				for _, b := range others {
					if overlap(a, b) {
						across++
					}
				}
			}
		}
	}
	if across == 0 {
		t.Error("no two applies of different tenants overlap")
	}
	for i := range tenants {
		p.want(http.StatusOK, "DELETE", fmt.Sprintf("/api/v1/tenants/t%d", i), "")
	}
	for i := range tenants {
		p.untilGone(t, fmt.Sprintf("t%d", i))
	}
	for _, m := range sim.machines(t) {
		if m.Stage != "maintenance" {
			t.Errorf("machine %s was not reset: %+v", m.Address, m)
		}
	}
}

// bootIDs returns the boot IDs of a tenant's machines, by address.
func (p *server) bootIDs(t *testing.T, sim *simulator, tenant string) map[string]string {
	t.Helper()
	all := map[string]string{}
	for _, m := range sim.machines(t) {
		all[m.Address] = m.BootID
	}
	out := map[string]string{}
	for _, m := range p.want(http.StatusOK, "GET", "/api/v1/tenants/"+tenant+"/machines", "").items() {
		host, _, _ := strings.Cut(m.str("spec.managementAddress"), ":")
		out[host] = all[host]
	}
	return out
}

// untilApplied waits until every machine of a tenant has the endpoint in its configuration.
func (p *server) untilApplied(t *testing.T, sim *simulator, tenant, endpoint string) {
	t.Helper()
	wait.Until(t, "machines have the endpoint "+endpoint, func() (string, bool) {
		mine := p.bootIDs(t, sim, tenant)
		for _, m := range sim.machines(t) {
			if _, ok := mine[m.Address]; ok && m.Endpoint != endpoint {
				return fmt.Sprintf("%s has %q", m.Address, m.Endpoint), false
			}
		}
		return "", true
	})
}

// addressOf returns the address of the machine with the given role and slot.
func (p *server) addressOf(t *testing.T, tenant, role, slot string) string {
	t.Helper()
	list := p.want(http.StatusOK, "GET", "/api/v1/tenants/"+tenant+"/machines?labelSelector=rezuscloud.io/role%3D"+role, "").items()
	for _, m := range list {
		annotations, _ := m.at("metadata.annotations").(map[string]any)
		if annotations["rezuscloud.io/slot"] == slot {
			host, _, _ := strings.Cut(m.str("spec.managementAddress"), ":")
			return host
		}
	}
	t.Fatalf("tenant %s has no %s in slot %s", tenant, role, slot)
	return ""
}
