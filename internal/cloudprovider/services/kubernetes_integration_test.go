//go:build integration

package services

import (
	"slices"
	"testing"

	corev1 "k8s.io/api/core/v1"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/cloudprovider/cloudprovidertest"
	"freehold.dev/freehold/internal/testkit/kubetest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestServicesOnKubernetes(t *testing.T) {
	api := cloudprovidertest.Serve(t, cloudprovidertest.Proxy(t, kubetest.Start(t, "endpointslice").Config))
	env := cloudprovidertest.New(t)
	env.AddTenant("prod", api)
	setLimit(env, "prod", 1)
	env.Start(Controller())
	const service = `{apiVersion: v1, kind: Service, metadata: {name: %s}, spec: {type: LoadBalancer, ports: [{port: 53, protocol: %s}]}}`
	api.Create(collection, service, "dns", "UDP")
	address := awaitAddress(api, "dns")

	api.Patch(collection+"/dns", `{spec: {externalTrafficPolicy: Local}}`)
	spec := cloudprovidertest.Get[corev1.Service](api, collection+"/dns").Spec
	check := atlasv1.HealthCheck{Port: int(spec.HealthCheckNodePort), Path: "/healthz"}
	want := []atlasv1.LoadBalancerPort{{Protocol: "udp", Port: 53, TargetPort: int(spec.Ports[0].NodePort), HealthCheck: check}}
	wait.Until(t, "the load balancer follows the Service", func() (*atlas.LoadBalancer, bool) {
		lb := atlastest.List(env.Region, atlas.LoadBalancers)[0]
		return lb, slices.Equal(lb.Spec.Ports, want) && lb.Spec.Address.String() == address && len(lb.Status.Backends) == 2
	})

	api.Create(collection, service, "sctp", "SCTP")
	api.AwaitEvent("sctp", "spec.ports[0].protocol")
	api.Create(collection, service, "second", "TCP")
	api.AwaitEvent("second", "limit of 1 load balancers")
	api.Patch(collection+"/second/status", `{status: {loadBalancer: {ingress: [{ip: %s, ipMode: Proxy}]}}}`, address)
	cloudprovidertest.Await(api, collection+"/second", func(s *corev1.Service) bool { return len(s.Status.LoadBalancer.Ingress) == 0 })
	setLimit(env, "prod", 2)
	if awaitAddress(api, "second") == address {
		t.Error("two Services have one address")
	}
}
