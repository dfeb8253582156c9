package api_test

import (
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/vm"
)

// fakeOrigins makes the test's own address a link address of each VM, or one behind its bridged interfaces.
type fakeOrigins struct{ linked, bridged atomic.Bool }

func (o *fakeOrigins) LinkAddresses(int) []netip.Addr {
	if o.linked.Load() {
		return []netip.Addr{netip.MustParseAddr("127.0.0.1")}
	}
	return nil
}

func (o *fakeOrigins) IsBehindPort(int, netip.Addr) (bool, error) { return o.bridged.Load(), nil }

const serverPath = "/v1/vms/server"

// runServer creates the running VM "server", which has management access.
func (r *fixture) runServer(devices object) {
	r.t.Helper()
	spec := with(with(fullSpec(), "network.management_access", true), "devices", devices)
	r.put(serverPath, spec).Want(202)
	r.observe("server", func(rec *vm.Record) {
		rec.Status.State = metalv1.StateRunning
		rec.Status.Checkpoint.Process = &rec.Spec.Compute
		rec.Status.Checkpoint.Hardware = &vm.Hardware{Devices: rec.Spec.Devices}
		rec.Status.Checkpoint.CDDigest = rec.Spec.CDDigest()
	})
}

func withoutDiscs(devices object) object { return object{"devices": devices, "cds": []any{}} }

func TestCallerIsRecognized(t *testing.T) {
	r := newFixture(t)
	r.runServer(object{"bridged_nics": []any{object{"index": 0, "bridge": "br0", "mac": "02:00:00:00:00:01"}}})
	wantCaller := func(want bool) {
		t.Helper()
		if body := string(r.get(serverPath).Want(200).Body); strings.Contains(body, `"is_caller":true`) != want {
			t.Errorf("want is_caller to be %v: %s", want, body)
		}
	}
	wantCaller(false)

	r.origins.linked.Store(true)
	wantCaller(true)
	r.put(serverPath+"/network", networkObject()).Want(400).WantBody("spec.managementAccess")

	r.origins.linked.Store(false)
	r.origins.bridged.Store(true)
	r.put(serverPath+"/network", networkObject()).Want(202) // it does not apply to bridged interfaces
	wantCaller(true)
	r.put(serverPath+"/power", object{"state": "stopped"}).Want(400).WantBody("start the VM again")
	r.put(serverPath+"/devices", withoutDiscs(object{})).Want(400).WantBody("spec.nics")
}

func TestCallerRestartsOnlyIfItComesBack(t *testing.T) {
	r := newFixture(t)
	devices := object{"cd_drives": 1}
	changed := withoutDiscs(with(devices, "routed_nic", "none"))
	r.runServer(devices)
	r.put(serverPath+"/devices", changed).Want(202)

	r.origins.linked.Store(true)
	r.post(serverPath+"/restart", nil).Want(400).WantBody("spec.nics")
	r.put(serverPath+"/devices", withoutDiscs(with(devices, "disk_bus", "virtio"))).Want(202)
	r.put(serverPath+"/devices", changed).Want(400).WantBody("spec.nics")

	disc := object{"drive": 0, "source": object{"url": "https://images.example/disc", "sha256": strings.Repeat("c", 64)}}
	r.put(serverPath+"/devices", object{"devices": devices, "cds": []any{disc}}).Want(202)
	r.post(serverPath+"/restart", nil).Want(409).WantBody("discs")
	r.observe("server", func(rec *vm.Record) { rec.Status.Checkpoint.CDDigest = rec.Spec.CDDigest() })

	r.put(serverPath+"/compute", object{"cpu_millicores": 1000, "memory_mib": 2048}).Want(202)
	r.post(serverPath+"/restart", nil).Want(202)
}

func TestCallerKeepsMountedVolumes(t *testing.T) {
	r := newFixture(t)
	r.runServer(object{})
	r.origins.linked.Store(true)
	const attach, detach = `{"volumes": [{"id": "data", "name": "data"}]}`, `{"volumes": []}`
	r.put("/v1/volumes/data", `{"size_mib": 16}`).Want(200)
	r.put(serverPath+"/volumes", attach).Want(202)
	r.post(serverPath+"/restart", nil).Want(409).WantBody("being attached")
	r.put(serverPath+"/volumes", detach).Want(202) // the guest does not have it yet

	r.put(serverPath+"/volumes", attach).Want(202)
	r.observe("server", func(rec *vm.Record) { rec.Status.Checkpoint.VolumeMiB = map[string]int64{"data": 16} })
	r.put(serverPath+"/volumes", detach).Want(400).WantBody("spec.volumes")
	r.put(serverPath+"/volumes", attach).Want(202)
	r.unmounted.Store(true)
	r.put(serverPath+"/volumes", detach).Want(202)
}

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
