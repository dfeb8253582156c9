package addresses_test

import (
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

var pools, reserved = addresses.Pools(addresses.DefaultMesh), addresses.Reserved()

type fixture struct {
	*atlastest.Region
	t    *testing.T
	mesh netip.Prefix
}

func newFixture(t *testing.T) *fixture {
	return &fixture{atlastest.NewRegion(t), t, addresses.DefaultMesh}
}

func named(name string) resource.Request { return resource.Request{Name: name} }

// put creates or updates an object through its definition.
func put[S, T any](f *fixture, d *resource.Definition[S, T], name string, spec S) error {
	in, write := &meta.Resource[S, T]{Metadata: meta.Metadata{Name: name}, Spec: spec}, d.Create
	if old, err := d.Read(f.t.Context(), f.Store, resource.Ref{Name: name}); err == nil {
		in.Metadata, write = old.Metadata, d.Update
	}
	_, err := write(f.t.Context(), f.Store, named(name), in)
	return err
}

func remove[S, T any](f *fixture, d *resource.Definition[S, T], name string) error {
	_, err := d.Delete(f.t.Context(), f.Store, named(name))
	return err
}

func (f *fixture) pool(name string, ranges ...string) error {
	return put(f, pools, name, atlasv1.AddressPoolSpec{Ranges: ranges})
}

func (f *fixture) reserve(name, address string) error {
	a, _ := netip.ParseAddr(address)
	return put(f, reserved, name, atlasv1.ReservedAddressSpec{Address: a})
}

// expect checks that the status and text of err contain want, or that err is nil if want is empty.
func (f *fixture) expect(err error, want string) {
	f.t.Helper()
	got := fmt.Sprint(err)
	if p, ok := errors.AsType[*rest.Problem](err); ok {
		got = fmt.Sprintf("%d %s", p.Status, got)
	}
	if (err == nil) != (want == "") || !strings.Contains(got, want) {
		f.t.Errorf("error = %s, want %q", got, want)
	}
}

// create admits and stores a VM and assigns its addresses. Like the scheduler, it commits even if
// Assign fails.
func (f *fixture) create(name string, n atlasv1.RoutedNetwork) (result error) {
	f.Update(func(tx store.Tx) error {
		vm := &atlas.VM{Name: name, Spec: atlasv1.VirtualMachineSpec{Network: n}}
		errs, err := addresses.Admit(tx, vm)
		if result = errors.Join(err, resource.Invalid(errs...)); result != nil {
			return nil //nolint:nilerr // The caller gets it.
		}
		result = errors.Join(addresses.Assign(tx, vm, f.mesh), addresses.Assign(tx, vm, f.mesh))
		return atlas.VMs.Create(tx, vm)
	})
	return result
}

func (f *fixture) delete(name string) {
	first, second := atlastest.Get(f.Region, atlas.VMs, name), atlastest.Get(f.Region, atlas.VMs, name)
	f.Update(func(tx store.Tx) error {
		_, err := tx.Delete(atlas.VMs.Kind.Name, name, 0)
		return errors.Join(err, addresses.Release(tx, first), addresses.Release(tx, second))
	})
}

func (f *fixture) gets(name string, n atlasv1.RoutedNetwork, want string) {
	f.t.Helper()
	f.expect(f.create(name, n), "")
	s := atlastest.Get(f.Region, atlas.VMs, name).Status
	if got := strings.TrimSuffix(fmt.Sprint(s.MeshIPv4, " ", s.PublicIPv4), " invalid IP"); got != want {
		f.t.Errorf("%s got %s, want %s", name, got, want)
	}
}

func (f *fixture) counts(pool string, allocated, total int64) {
	f.t.Helper()
	if s := atlastest.Get(f.Region, atlas.AddressPools, pool).Status; s.Allocated != allocated || s.Total != total {
		f.t.Errorf("pool %s has %d/%d addresses in use, want %d/%d", pool, s.Allocated, s.Total, allocated, total)
	}
}

func TestPoolValidation(t *testing.T) {
	f := newFixture(t)
	f.expect(put(f, pools, "lan", atlasv1.AddressPoolSpec{Ranges: []string{"192.0.2.0/28", "192.0.2.9", "192.0.2.20-192.0.2.21", "192.0.2.30/31"}, Default: true}), "")
	f.counts("lan", 0, 18)
	for value, want := range map[string]string{
		"192.0.2.14-192.0.2.16": `overlaps address pool "lan"`, "10.64.3.0/24": "overlaps the mesh", "224.0.0.1": "reserved range",
		"198.18.0.0/24": "reserved range", "192.0.2.65/28": "use 192.0.2.64/28", "2001:db8::1": "must be an IPv4", "::ffff:192.0.2.99": "must be an IPv4",
		"192.0.2.99-192.0.2.98": "must be an IPv4", "": "must be an IPv4", "172.16.0.0/15": "at most 65536",
	} {
		f.expect(f.pool("other", value), want)
	}
	f.expect(f.pool("other"), "spec.ranges")
	f.expect(f.pool("none", "192.0.2.99"), "metadata.name")
	f.expect(put(f, pools, "other", atlasv1.AddressPoolSpec{Ranges: []string{"192.0.2.99"}, Default: true}), `409 address pool "lan" is already the default`)
}

func TestAdmit(t *testing.T) {
	f := newFixture(t)
	f.gets("no-pool", atlasv1.RoutedNetwork{}, "10.64.0.1")
	f.expect(f.pool("a", "192.0.2.0/28"), "")
	f.gets("only-pool", atlasv1.RoutedNetwork{}, "10.64.0.2 192.0.2.1")
	f.gets("none", atlasv1.RoutedNetwork{AddressPool: "none"}, "10.64.0.3")
	f.gets("mesh-only", atlasv1.RoutedNetwork{Egress: "mesh"}, "10.64.0.4")
	f.expect(f.pool("b", "192.0.2.99"), "")
	f.expect(f.create("no-default", atlasv1.RoutedNetwork{}), "spec.network.addressPool")
	f.expect(put(f, pools, "b", atlasv1.AddressPoolSpec{Ranges: []string{"192.0.2.99"}, Default: true}), "")
	f.gets("default", atlasv1.RoutedNetwork{}, "10.64.0.5 192.0.2.99")
	f.expect(f.create("x", atlasv1.RoutedNetwork{AddressPool: "c"}), "spec.network.addressPool")
	f.expect(f.create("x", atlasv1.RoutedNetwork{ReservedAddress: "c"}), "spec.network.reservedAddress")
	f.expect(f.create("x", atlasv1.RoutedNetwork{AddressPool: "a", ReservedAddress: "c"}), "cannot be combined")
	f.expect(f.create("x", atlasv1.RoutedNetwork{AddressPool: "a", Egress: "none"}), "spec.network.egress")
}

func TestPoolRotatesAndProtectsItsUsers(t *testing.T) {
	f, n := newFixture(t), atlasv1.RoutedNetwork{}
	f.expect(f.pool("lan", "192.0.2.1-192.0.2.2", "192.0.2.9"), "")
	f.gets("a", n, "10.64.0.1 192.0.2.1")
	f.gets("b", n, "10.64.0.2 192.0.2.2")
	f.delete("a")
	f.gets("c", n, "10.64.0.3 192.0.2.9")
	f.gets("d", n, "10.64.0.4 192.0.2.1")
	f.counts("lan", 3, 3)

	// A failure claims neither a mesh address nor a network.
	if err := f.create("e", atlasv1.RoutedNetwork{Name: "new"}); !errors.Is(err, addresses.ErrExhausted) {
		t.Errorf("Assign = %v, want ErrExhausted", err)
	}
	f.gets("f", atlasv1.RoutedNetwork{Name: "other", AddressPool: "none"}, "10.64.16.1")

	f.expect(f.pool("lan", "192.0.2.1-192.0.2.8"), `409 cannot remove addresses from address pool "lan": in use by virtual machine "c"`)
	f.delete("c")
	f.expect(f.pool("lan", "192.0.2.1-192.0.2.8"), "")
	f.counts("lan", 2, 8)
	f.delete("b")
	f.delete("d")
	f.expect(remove(f, pools, "lan"), `409 cannot delete address pool "lan": in use by virtual machine "e"`)
	f.delete("e")
	f.counts("lan", 0, 8)
	f.expect(remove(f, pools, "lan"), "")
}

func TestReservedAddress(t *testing.T) {
	f, n := newFixture(t), atlasv1.RoutedNetwork{ReservedAddress: "www"}
	f.expect(f.reserve("www", ""), "no default address pool")
	f.expect(f.pool("lan", "192.0.2.0/30"), "")
	f.expect(f.reserve("mail", "192.0.2.3"), "spec.address")
	f.expect(f.reserve("mail", "192.0.2.1"), "")
	f.expect(f.reserve("www", "192.0.2.1"), `409 address 192.0.2.1 is in use by reserved address "mail"`)
	f.expect(f.reserve("www", ""), "")
	f.expect(f.reserve("www", ""), "")
	f.expect(f.reserve("www", "192.0.2.1"), "cannot be changed")
	f.expect(f.reserve("ftp", ""), `409 no free address in address pool "lan"`)

	f.gets("a", n, "10.64.0.1 192.0.2.2")
	if got := atlastest.Get(f.Region, atlas.ReservedAddresses, "www").Status.VirtualMachine; got != "a" {
		t.Errorf("status.virtualMachine = %q", got)
	}
	f.expect(f.create("b", n), `409 reserved address "www" is used by virtual machine "a"`)
	f.expect(remove(f, reserved, "www"), `409 cannot delete reserved address "www": in use by virtual machine "a"`)
	f.delete("a")
	f.counts("lan", 2, 2)
	f.gets("b", n, "10.64.16.1 192.0.2.2")
	f.delete("b")
	f.expect(remove(f, reserved, "www"), "")
	f.counts("lan", 1, 2)
	f.expect(remove(f, pools, "lan"), `in use by reserved address "mail"`)
}

func TestAddressesOfHostsAndUnknownVMsAreSkipped(t *testing.T) {
	f := newFixture(t)
	f.expect(f.pool("lan", "192.0.2.1-192.0.2.5"), "")
	f.expect(f.reserve("www", "192.0.2.4"), "")
	f.AddHost("h1", atlastest.Capacity(1024), func(h *atlas.Host) {
		h.Status.Registration.ServerURL = "https://192.0.2.5:8080"
		h.Status.Registration.Address = netip.MustParseAddr("192.0.2.1")
		h.Status.UnknownVMs = []atlasv1.UnknownVM{{ID: "x", Addresses: []netip.Addr{
			netip.MustParseAddr("10.64.0.7"), netip.MustParseAddr("192.0.2.2"), netip.MustParseAddr("192.0.2.4"),
		}}}
	})
	f.gets("a", atlasv1.RoutedNetwork{}, "10.64.16.1 192.0.2.3")
	f.expect(f.create("b", atlasv1.RoutedNetwork{}), "no free address")
	f.expect(f.create("c", atlasv1.RoutedNetwork{ReservedAddress: "www"}), `in use by host "h1"`)
	f.expect(f.reserve("mail", "192.0.2.2"), `409 address 192.0.2.2 is in use by host "h1"`)
}

func TestNetworkIsReleasedWithItsLastVM(t *testing.T) {
	f := newFixture(t)
	f.mesh = netip.MustParsePrefix("10.8.0.0/19")
	f.gets("a1", atlasv1.RoutedNetwork{Name: "a"}, "10.8.0.1")
	f.gets("b1", atlasv1.RoutedNetwork{Name: "b"}, "10.8.16.1")
	f.gets("b2", atlasv1.RoutedNetwork{Name: "b"}, "10.8.16.2")
	f.delete("b1")
	f.expect(f.create("c1", atlasv1.RoutedNetwork{Name: "c"}), "room for 2 networks")
	f.delete("b2")
	f.gets("c2", atlasv1.RoutedNetwork{Name: "c"}, "10.8.16.1")
}

func TestMeshPrefix(t *testing.T) {
	f := newFixture(t)
	for s, want := range map[string]string{"": "", "10.0.0.0/8": "", "10.0.0.0/21": "from /8 to /20", "10.0.0.1/16": "host bits", "fd00::/16": "IPv4", "127.0.0.0/12": "reserved"} {
		_, err := addresses.ParseMesh(s)
		f.expect(err, want)
	}
	set := func(s string) error { return addresses.SetMesh(t.Context(), f.Store, netip.MustParsePrefix(s)) }
	f.expect(f.pool("lan", "10.1.0.0/24"), "")
	f.expect(set("10.0.0.0/12"), `overlaps address pool "lan"`)
	f.expect(set("10.16.0.0/12"), "")
	f.AddVM("a", "")
	f.expect(set("10.16.0.0/12"), "")
	f.expect(set("10.64.0.0/11"), "start the server with 10.16.0.0/12")
}
