package hosts

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
)

// wantClosed checks whether the last sync of a host closes each port at an address.
func (f *fixture) wantClosed(host string, want bool, protocol string, address any, ports ...int) {
	f.t.Helper()
	all := f.Host(host).LastSync().ManagementEndpoints
	for _, port := range ports {
		got := slices.ContainsFunc(all, func(e metalv1.ManagementEndpoints) bool {
			listed := slices.Contains(map[string][]uint16{"tcp": e.TCP, "udp": e.UDP}[protocol], uint16(port))
			return listed && slices.Contains(e.Addresses, netip.MustParseAddr(fmt.Sprint(address)))
		})
		if got != want {
			f.t.Errorf("%s closes %s port %d of %s: %t, want %t", host, protocol, port, address, got, want)
		}
	}
}

func addressesFrom(texts ...string) (list []netip.Addr) {
	for _, text := range texts {
		list = append(list, netip.MustParseAddr(text))
	}
	return list
}

func TestHostsAreClosedToGuests(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addHosts("h1")
		stop := f.start()
		f.addHosts("h2")
		pass(time.Second)
		r := f.Host("h2").Registration
		f.wantClosed("h1", true, "tcp", r.Address, r.APIPort, r.CoordinationPort)
		f.wantClosed("h1", true, "udp", r.Address, r.MeshPort)

		f.Host("h2").SetListeners(metalv1.Listeners{Addresses: addressesFrom("2001:db8::2", "::ffff:198.51.100.2", "fe80::1%eth0"), Ports: []uint16{7002}})
		pass(2 * pollInterval)
		check := func() {
			t.Helper()
			for _, a := range []any{r.Address, "2001:db8::2", "198.51.100.2"} {
				f.wantClosed("h1", true, "tcp", a, r.APIPort, r.CoordinationPort, 7002)
				f.wantClosed("h1", true, "udp", a, r.MeshPort)
				f.wantClosed("h1", false, "tcp", a, 22, 8080, 3300)
			}
		}
		check()
		stop()
		f.Host("h2").SetDown(true)
		f.start()
		check()

		f.call("DELETE /api/v1/hosts/h1?force=true", nil, 200, "")
		pass(time.Second)
		check() // on the removed host
	})
}

func TestPeersThatTheDatabaseLacksAreClosed(t *testing.T) {
	got := newTable().managementEndpoints([]metalv1.Peer{{Node: "h9", Endpoint: "192.0.2.9:51821"}, {Node: "roaming"}})
	if want := "[{[192.0.2.9] [9000 9001 9002] [51821]}]"; fmt.Sprint(got) != want {
		t.Errorf("got %v, want %s", got, want)
	}
}

func TestMeshAddressIsClosedWithThePublicOne(t *testing.T) {
	a := addressesFrom("203.0.113.7", "10.64.0.7", "203.0.113.8", "10.64.0.8", "10.64.0.9")
	table := newTable()
	table.vms["machine"] = &endpoint{public: a[0], address: a[1]}
	table.vms["other"] = &endpoint{public: a[2], address: a[3]}
	table.vms["private"] = &endpoint{address: a[4]}
	table.setOtherEndpoints([]metalv1.ManagementEndpoints{{Addresses: []netip.Addr{a[0], {}}, TCP: []uint16{50000}}})
	if got, want := fmt.Sprint(table.managementEndpoints(nil)), "[{[10.64.0.7 203.0.113.7] [50000] []}]"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestNothingIsSentBeforeOtherEndpointsAreLoaded(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addHosts("h1")
		syncs := f.countSyncs("h1")
		ports := make(chan int)
		f.start(func(c *Config) {
			c.Endpoints = func(ctx context.Context, publish func([]metalv1.ManagementEndpoints)) error {
				for {
					select {
					case <-ctx.Done():
						return nil
					case port := <-ports:
						publish([]metalv1.ManagementEndpoints{{Addresses: addressesFrom("203.0.113.7"), TCP: []uint16{uint16(port)}}})
					}
				}
			}
		})
		if syncs.Load() > 0 {
			t.Error("a host was synced without the endpoints")
		}
		for _, port := range []int{50000, 50010} {
			ports <- port
			pass(time.Second)
			f.wantClosed("h1", true, "tcp", "203.0.113.7", port)
		}
	})
}
