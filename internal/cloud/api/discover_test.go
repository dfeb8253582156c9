package api_test

import (
	"bufio"
	"encoding/json"
	"math/rand/v2"
	"net/netip"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/wait"
)

// network is an unused loopback subnet with simulated machines.
type network struct {
	t    *testing.T
	sim  *talosim.Sim
	cidr netip.Prefix
}

func newNetwork(t *testing.T) *network {
	t.Helper()
	sim, err := talosim.New(talosim.Options{Timing: talosim.Fast})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { sim.Close() })
	base := netip.AddrFrom4([4]byte{127, byte(16 + rand.IntN(239)), byte(rand.IntN(256)), byte(8 * rand.IntN(32))})
	return &network{t: t, sim: sim, cidr: netip.PrefixFrom(base, 29)}
}

func (n *network) at(host int) netip.Addr {
	a := n.cidr.Addr().As4()
	a[3] += byte(host)
	return netip.AddrFrom4(a)
}

// add puts a machine into the network and waits until it is in maintenance mode.
func (n *network) add(spec talosim.MachineSpec) *talosim.Machine {
	n.t.Helper()
	m, err := n.sim.Add(spec)
	if err != nil {
		n.t.Fatal(err)
	}
	wait.Until(n.t, "maintenance mode", func() (any, bool) { return m.State(), m.State().Stage == "maintenance" })
	return m
}

func (p *fixture) discover(body object) cloudv1.Discovery {
	p.t.Helper()
	var out cloudv1.Discovery
	a := p.post("/api/v1/machines/discover", body).Want(200)
	if err := json.Unmarshal(a.Body, &out); err != nil {
		p.t.Fatalf("%v: %s", err, a.Body)
	}
	return out
}

func TestDiscover(t *testing.T) {
	p, n := newFixture(t), newNetwork(t)
	first := n.add(talosim.MachineSpec{Address: n.at(1)})
	n.add(talosim.MachineSpec{Address: n.at(6)})
	byHand := p.machine(n.at(6).String())

	body := object{"cidr": n.cidr.String(), "labels": object{"rack": "4"}}
	got := p.discover(body)
	if got.Total != 6 || len(got.Items) != 2 || len(got.Configured) != 0 {
		t.Fatalf("found %+v", got)
	}
	uuid := first.State().UUID
	for _, d := range got.Items {
		m := d.Machine
		switch m.Metadata.Name {
		case uuid: // named after its hardware UUID
			if !d.New || m.Metadata.Labels["rack"] != "4" || !m.Status.Maintenance || len(m.Status.Hardware.Processors) == 0 {
				t.Errorf("new machine %+v", d)
			}
		case byHand:
			if d.New || m.Metadata.Labels["rack"] != "" {
				t.Errorf("known machine %+v", d)
			}
		default:
			t.Errorf("machine %+v", d)
		}
	}
	if total := p.get("/api/v1/machines").Field("total"); total != 2.0 {
		t.Errorf("%v machines are registered", total)
	}

	// An unreachable machine whose hardware appears at another address has moved.
	if err := n.sim.Remove(first.Address()); err != nil {
		t.Fatal(err)
	}
	n.add(talosim.MachineSpec{Address: n.at(3), UUID: uuid, MAC: first.State().MAC})
	p.update(func(tx store.Tx) error {
		m, err := cloud.Machines.Get(tx, uuid)
		if err != nil {
			return err
		}
		m.Status.Connected = false
		return cloud.Machines.Update(tx, m)
	})
	if got = p.discover(body); len(got.Items) != 2 || got.Items[0].New || got.Items[1].New {
		t.Errorf("after it moved: %+v", got)
	}
	if a := p.get("/api/v1/machines/" + uuid).Field("spec.managementAddress"); a != n.at(3).String()+":50000" {
		t.Errorf("address = %v", a)
	}
	p.machine(first.Address().String()) // the old address was released

	// A vendor may give many machines the same UUID.
	n.add(talosim.MachineSpec{Address: n.at(4), UUID: uuid})
	if got = p.discover(body); len(got.Items) != 3 {
		t.Errorf("with a reused UUID: %+v", got)
	}
}

func TestDiscoverWatch(t *testing.T) {
	p, n := newFixture(t), newNetwork(t)
	m := n.add(talosim.MachineSpec{Address: n.at(2)})
	resp := p.As("edit").Open(t.Context(), "POST", "/api/v1/machines/discover?watch=true", object{"cidr": n.cidr.String()})
	defer resp.Body.Close()
	var events []cloudv1.DiscoveryEvent
	for lines := bufio.NewScanner(resp.Body); lines.Scan(); {
		if len(lines.Bytes()) == 0 {
			continue // a heartbeat
		}
		var e cloudv1.DiscoveryEvent
		if err := json.Unmarshal(lines.Bytes(), &e); err != nil {
			t.Fatalf("%v: %s", err, lines.Bytes())
		}
		if e.Type == cloudv1.DiscoveryFound && e.Found.Machine.Metadata.Name != m.State().UUID {
			t.Errorf("found %+v", e.Found)
		}
		if e.Type != cloudv1.DiscoveryProgress {
			events = append(events, e)
		}
	}
	if len(events) != 2 || events[0].Type != cloudv1.DiscoveryFound || events[1].Type != cloudv1.DiscoveryDone ||
		events[1].Scanned != 6 || len(events[1].Result.Items) != 1 {
		t.Errorf("events %+v", events)
	}
}

func TestDiscoverErrors(t *testing.T) {
	p := newFixture(t)
	const path = "/api/v1/machines/discover"
	p.post(path, object{"cidr": "10.0.0.0/8"}).WantFailure(400, "BadRequest", "cidr")
	p.post(path, object{}).WantFailure(400, "BadRequest", "cidr")
	p.post(path, object{"cidr": "127.0.0.0/30", "labels": object{"rezuscloud.io/tenant": "prod"}}).WantFailure(400, "BadRequest", "metadata.labels[rezuscloud.io/tenant]")
	p.As("view").Do("POST", path, object{"cidr": "127.0.0.0/30"}).WantFailure(403, "Forbidden")
}
