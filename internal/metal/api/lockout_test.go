package api_test

import (
	"net/netip"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/vm"
)

func TestCallerCannotLockItselfOut(t *testing.T) {
	r := newFixture(t)
	open := with(networkObject(), "management_access", true)
	egress := func(protocol, ports, prefix string) object {
		return with(open, "firewall.egress", []any{object{"protocol": protocol, "ports": ports, "prefixes": []any{prefix}}})
	}
	runAt := func(address string) {
		r.observe("server", func(rec *vm.Record) {
			rec.Status.State = metalv1.StateRunning
			rec.Status.Checkpoint.PublicIPv4 = netip.MustParseAddr(address)
		})
	}
	r.put("/v1/vms/server", with(fullSpec(), "network", open)).Want(202)
	runAt("127.0.0.1") // the test's own address

	const networkPath, powerPath = "/v1/vms/server/network", "/v1/vms/server/power"
	for _, test := range []struct {
		path   string
		body   object
		remedy string
	}{
		{networkPath, networkObject(), "spec.managementAccess"},
		{networkPath, with(open, "egress", "mesh"), "spec.network.egress"},
		{networkPath, egress("udp", "", "0.0.0.0/0"), "spec.network.firewall"},
		{networkPath, egress("tcp", "443", "0.0.0.0/0"), "spec.network.firewall"},
		{networkPath, egress("any", "", "192.0.2.0/24"), "spec.network.firewall"},
		{powerPath, object{"state": "stopped"}, "start the VM again"},
		{powerPath, object{"state": "paused"}, "start the VM again"},
	} {
		r.put(test.path, test.body).Want(400).WantBody(test.remedy)
	}
	r.delete("/v1/vms/server").Want(400).WantBody("lock itself out")

	r.put(networkPath, egress("tcp", "1024-65535", "127.0.0.0/8")).Want(202)
	r.put(networkPath, with(egress("udp", "", "0.0.0.0/0"), "firewall.enabled", false)).Want(202)
	r.put(powerPath, object{"state": "running"}).Want(202)

	runAt("192.0.2.7")
	r.put(powerPath, object{"state": "stopped"}).Want(202)
	r.put(networkPath, networkObject()).Want(202)
	r.delete("/v1/vms/server").Want(202)
}
