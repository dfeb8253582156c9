package services

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	"sigs.k8s.io/yaml"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloudprovider/cloudprovidertest"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

const collection = "/api/v1/namespaces/default/services"

func createService(api *cloudprovidertest.API, name, extra string) {
	api.Create(collection, `{apiVersion: v1, kind: Service, metadata: {name: %s}, spec: {type: LoadBalancer, ports: [{port: 80, nodePort: 30080}], %s}}`, name, extra)
}

func awaitAddress(api *cloudprovidertest.API, name string) string {
	service := cloudprovidertest.Await(api, collection+"/"+name, func(s *corev1.Service) bool { return len(s.Status.LoadBalancer.Ingress) > 0 })
	return service.Status.LoadBalancer.Ingress[0].IP
}

func setLimit(env *cloudprovidertest.Env, tenant string, limit int64) {
	atlastest.Edit(env.Region, cloud.Tenants, tenant, func(t *cloud.Tenant) { t.Spec.Limits.LoadBalancers = &limit })
}

// run starts the controller for the tenant prod, whose Service web has the given address.
func run(t *testing.T, test func(t *testing.T, env *cloudprovidertest.Env, api *cloudprovidertest.API, address string)) {
	bubble.Test(t, func(t *testing.T) {
		env, api := cloudprovidertest.New(t), cloudprovidertest.Serve(t, cloudprovidertest.Simulated())
		env.AddTenant("prod", api)
		env.Start(Controller())
		createService(api, "web", "")
		test(t, env, api, awaitAddress(api, "web"))
	})
}

func TestAddressOutlivesItsServiceBriefly(t *testing.T) {
	run(t, func(t *testing.T, env *cloudprovidertest.Env, api *cloudprovidertest.API, address string) {
		api.Delete(collection + "/web")
		<-time.After(releaseDelay / 2)
		createService(api, "web", "")
		if got := awaitAddress(api, "web"); got != address {
			t.Errorf("the address changed from %s to %s", address, got)
		}
		env.Host("h2").SetDown(true)
		api.Delete(collection + "/web")
		<-time.After(2 * releaseDelay)
		createService(api, "web", "")
		if awaitAddress(api, "web") == address {
			t.Error("the address was reused while a host may have it")
		}
		env.Host("h2").SetDown(false)
		api.Patch(collection+"/web", `{spec: {type: ClusterIP}}`)
		<-time.After(2 * releaseDelay)
		if left := atlastest.List(env.Region, atlas.LoadBalancers); len(left) > 0 {
			t.Errorf("%s remains", left[0].Name)
		}
	})
}

func TestTenantCannotTakeAnothersAddress(t *testing.T) {
	run(t, func(t *testing.T, env *cloudprovidertest.Env, _ *cloudprovidertest.API, address string) {
		thief := cloudprovidertest.Serve(t, cloudprovidertest.Simulated())
		env.AddTenant("thief", thief)
		createService(thief, "web", "loadBalancerIP: "+address)
		thief.AwaitEvent("web", "is not available")
		// A restore of etcd can also bring back such a status.
		for _, mode := range []string{"Proxy", "null"} {
			thief.Patch(collection+"/web/status", `{status: {loadBalancer: {ingress: [{ip: %s, ipMode: %s}]}}}`, address, mode)
			cloudprovidertest.Await(thief, collection+"/web", func(s *corev1.Service) bool { return len(s.Status.LoadBalancer.Ingress) == 0 })
		}
		if events := cloudprovidertest.Get[corev1.EventList](thief, "/api/v1/events").String(); strings.Contains(events, "prod") {
			t.Errorf("an event names the other tenant: %s", events)
		}
		thief.Patch(collection+"/web", `{spec: {loadBalancerIP: 192.0.2.40}}`)
		if got := awaitAddress(thief, "web"); got != "192.0.2.40" {
			t.Errorf("got %s", got)
		}
	})
}

func TestRefusedAddressLeavesNoStaleRules(t *testing.T) {
	run(t, func(t *testing.T, env *cloudprovidertest.Env, api *cloudprovidertest.API, _ string) {
		api.Delete(collection + "/web")
		createService(api, "web", "loadBalancerIP: 192.0.2.40, loadBalancerSourceRanges: [10.0.0.0/8]")
		api.AwaitEvent("web", "cannot be changed")
		if spec := atlastest.List(env.Region, atlas.LoadBalancers)[0].Spec; len(spec.AllowedSources) != 1 {
			t.Errorf("the load balancer admits everyone: %+v", spec)
		}
		if ingress := cloudprovidertest.Get[corev1.Service](api, collection+"/web").Status.LoadBalancer.Ingress; len(ingress) > 0 {
			t.Errorf("the Service got the address of its predecessor: %v", ingress)
		}
	})
}

func TestRefusedServiceReleasesTheAddressOfItsPredecessor(t *testing.T) {
	run(t, func(t *testing.T, env *cloudprovidertest.Env, api *cloudprovidertest.API, _ string) {
		api.Delete(collection + "/web")
		createService(api, "web", "ipFamilies: [IPv6]")
		api.AwaitEvent("web", "must include IPv4")
		<-time.After(2 * releaseDelay)
		if left := atlastest.List(env.Region, atlas.LoadBalancers); len(left) > 0 {
			t.Errorf("%s still forwards to the former node ports", left[0].Name)
		}
	})
}

func TestOccupiedAddressIsSkipped(t *testing.T) {
	run(t, func(t *testing.T, env *cloudprovidertest.Env, api *cloudprovidertest.API, address string) {
		printer := netip.MustParseAddr(address).Next()
		for _, h := range env.Hosts() {
			h.SetOccupied(printer)
		}
		createService(api, "second", "")
		<-time.After(conflictDelay)
		if got := awaitAddress(api, "second"); got != printer.Next().String() {
			t.Errorf("got %s, want the address after %s", got, printer)
		}
	})
}

func TestOtherImplementationsAreLeftAlone(t *testing.T) {
	run(t, func(t *testing.T, env *cloudprovidertest.Env, api *cloudprovidertest.API, _ string) {
		createService(api, "classed", "loadBalancerClass: example.com/lb")
		api.Patch(collection+"/web/status", `{status: {loadBalancer: {ingress: [{ip: 198.51.100.1, ipMode: VIP}]}}}`)
		<-time.After(2 * releaseDelay)
		if got, left := awaitAddress(api, "web"), atlastest.List(env.Region, atlas.LoadBalancers); got != "198.51.100.1" || len(left) > 0 {
			t.Errorf("got %s and %d load balancers", got, len(left))
		}
	})
}

func TestOnlyFaultsOfTheInfrastructureFailTheTenant(t *testing.T) {
	run(t, func(t *testing.T, env *cloudprovidertest.Env, api *cloudprovidertest.API, _ string) {
		await := func(reason, text string) {
			wait.Within(t, 2*reportDelay, reason, func() (meta.Condition, bool) {
				c := env.Condition("prod", cloudv1.ConditionLoadBalancersDegraded)
				return c, c.Reason == reason && strings.Contains(c.Message, text)
			})
		}
		setLimit(env, "prod", 0)
		createService(api, "second", "")
		await(cloudv1.ReasonNeedsAttention, "limit of 0")
		status := atlastest.List(env.Region, atlas.LoadBalancers)[0].Status
		env.Host(status.Host).SetUnhealthy(status.Backends[0].MeshIPv4, status.Backends[1].MeshIPv4)
		await(cloudv1.ReasonNeedsAttention, "no VM passes")
		api.Create("/apis/apps/v1/namespaces/kube-system/daemonsets", `{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: kube-proxy}}`)
		await(cloudv1.ReasonFailing, "no VM passes")
	})
}

func TestRequest(t *testing.T) {
	for text, want := range map[string]string{
		`spec: {ports: [{protocol: UDP, port: 53, nodePort: 30053}]}`: "{udp 53 30053 {0 }}",
		`spec: {ports: [{port: 80}]}`:                                 "nodePort is required",
		`spec: {ipFamilies: [IPv6]}`:                                  "must include IPv4",
		`spec: {loadBalancerIP: web}`:                                 "loadBalancerIP must",
		`spec: {loadBalancerSourceRanges: ["::/0"]}`:                  "must include an IPv4 prefix",

		`metadata: {annotations: {service.beta.kubernetes.io/load-balancer-source-ranges: "::/0, 10.1.2.3/8"}}`: "[10.0.0.0/8]",
	} {
		var service corev1.Service
		if err := yaml.UnmarshalStrict([]byte(text), &service); err != nil {
			t.Fatal(err)
		}
		if got := fmt.Sprint(requestOf(&service, false)); !strings.Contains(got, want) {
			t.Errorf("%s: got %s, want %s", text, got, want)
		}
	}
}
