package server_test

import (
	"net/netip"
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/server/servertest"
)

func TestTenantOwnsItsLoadBalancer(t *testing.T) {
	t.Parallel()
	e := newEstate(t)
	servertest.Put(t, e.server, atlas.LoadBalancers, "prod-api", func(lb *atlas.LoadBalancer) {
		lb.Labels = map[string]string{atlasv1.LabelOwner: e.uid, cloudv1.LabelRole: string(cloudv1.RoleControlPlane)}
		lb.Spec = atlasv1.LoadBalancerSpec{
			Address: netip.MustParseAddr("192.0.2.9"), Network: "n", Selector: "a=b", Ports: []atlasv1.LoadBalancerPort{{Port: 6443}},
		}
	})
	setEndpoint := func(host string) {
		servertest.Put(t, e.server, cloud.Tenants, "prod", func(t *cloud.Tenant) { t.Spec.ControlPlaneEndpoint = cloud.EndpointAt(host) })
	}
	const path, release = "load-balancers/prod-api", `{"metadata":{"labels":{"freehold.dev/owner":null}}}`

	setEndpoint("192.0.2.9")
	e.do(409, "DELETE", path, "", "endpoint of the Kubernetes API")
	e.do(409, "PATCH", path, `{"spec":{"selector":"a=c"}}`)
	e.do(409, "PATCH", path, release)
	e.do(200, "PATCH", path, `{"spec":{"hostSelector":"rack=a"}}`)
	e.do(400, "POST", "load-balancers",
		`{"metadata":{"name":"copy","labels":{"freehold.dev/owner":"`+e.uid+`"}},"spec":{"selector":"a=b","ports":[{"port":1}]}}`, "only the server")
	for request, want := range map[string]bool{"prod?": true, "prod?keepCluster=true": false, "prod/node-groups/w?": false} {
		if preview := e.do(200, "DELETE", "tenants/"+request+"&dryRun=true", ""); strings.Contains(string(preview), "prod-api") != want {
			t.Errorf("%s: %s", request, preview)
		}
	}

	setEndpoint("example.com")
	e.do(409, "PATCH", path, release)

	setEndpoint("192.0.2.10")
	e.do(409, "DELETE", path, "", "remove its label")
	e.do(200, "PATCH", path, release)
	e.do(200, "DELETE", path+"?dryRun=true", "")
}
