//go:build integration

package linux

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network/mesh"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == "mesh-run" {
		os.Exit(mesh.Main(os.Args[2:], os.Stdout, os.Stderr))
	}
	if len(os.Args) == 4 && os.Args[1] == "churn" {
		fmt.Fprintln(os.Stderr, churn(os.Args[2], os.Args[3]))
		os.Exit(1)
	}
	// These tests mostly wait for timeouts. The command line overrides this default.
	_ = flag.Set("test.parallel", "8")
	os.Exit(m.Run())
}

const meshPort = 51820

func (m *testHost) mesh() *mesh.Mesh {
	m.t.Helper()
	own, err := mesh.New(mesh.Config{
		BaseDir: m.t.TempDir(), Device: MeshLink(m.prefix), Port: meshPort, Command: []string{os.Args[0], "mesh-run"}, Guard: m.net.Guard,
		CheckPort: m.net.CheckMeshPort,
	})
	if err != nil {
		m.t.Fatal(err)
	}
	// Stop the process before its directory is removed.
	m.t.Cleanup(func() {
		m.peers(own)
		wait.NoError(m.t, "userspace WireGuard exits", func() error {
			_, err := os.Stat(filepath.Join("/var/run/wireguard", MeshLink(m.prefix)+".sock"))
			if errors.Is(err, fs.ErrNotExist) {
				return nil
			}
			return fmt.Errorf("socket still exists: %w", err)
		})
	})
	return own
}

func (m *testHost) peers(own *mesh.Mesh, peers ...metalv1.Peer) {
	m.t.Helper()
	// t.Context is already canceled during cleanup.
	if err := m.host.do(func() error { return own.Ensure(context.Background(), peers) }); err != nil {
		m.t.Error(err)
	}
}

func TestCrossHostMesh(t *testing.T) {
	a := newTestHost(t)
	b := a.neighbor()
	ma, mb := a.mesh(), b.mesh()
	spec := func(host, slot int) metalv1.NetworkSpec {
		return metalv1.NetworkSpec{Egress: metalv1.EgressMesh, MeshIPv4: addr(fmt.Sprintf("10.77.%d.%d", host, slot)), MeshIPv6: addr(fmt.Sprintf("fd77:0:0:%d::%d", host, slot))}
	}
	// Attach one guest before the mesh exists and one after.
	link := a.ensure(1, spec(1, 1))
	if link.MTU != mesh.MTU {
		t.Errorf("MTU of the mesh is %d, want %d", link.MTU, mesh.MTU)
	}
	ga := a.guest(1, link).static(link.Guest)
	peerA := metalv1.Peer{Node: "a", PublicKey: ma.PublicKey(), Endpoint: hostUplink4 + ":51820", AllowedPrefixes: prefixes("10.77.1.0/24", "fd77:0:0:1::/64")}
	peerB := metalv1.Peer{Node: "b", PublicKey: mb.PublicKey(), Endpoint: "[2001:db8:2::10]:51820", AllowedPrefixes: prefixes("10.77.2.0/24", "fd77:0:0:2::/64")}
	a.peers(ma, peerA, peerB)
	b.peers(mb, peerA, peerB)
	guarded := spec(2, 1)
	guarded.Firewall = metalv1.Firewall{Enabled: true,
		Ingress: []metalv1.FirewallRule{{Protocol: "tcp", Ports: "6443", Prefixes: prefixes("10.77.1.1/32", "fd77:0:0:1::1/128")}}}
	link = b.ensure(1, guarded)
	gb := b.guest(1, link).static(link.Guest)
	for _, port := range []int{22, 6443} {
		ga.serve(t, port)
		gb.serve(t, port)
	}
	ga.mustReach(t, "10.77.2.1", 6443, "10.77.1.1")
	ga.mustReach(t, "fd77:0:0:2::1", 6443, "fd77:0:0:1::1")
	ga.mustNotReach(t, "10.77.2.1", 22)
	ga.mustNotReach(t, "fd77:0:0:2::1", 22)
	// No egress rules are defined.
	gb.mustNotReach(t, "10.77.1.1", 22)
	gb.mustNotReach(t, "fd77:0:0:1::1", 22)

	// Mesh traffic can neither reach the host nor transit it.
	b.host.serve(t, 9000)
	b.host.run(t, "ip addr add 10.77.2.99/32 dev lo")
	ga.mustNotReach(t, "10.77.2.99", 9000)
	b.outside.run(t, "ip addr add 10.77.2.98/32 dev lo; ip route add 10.77.0.0/16 via 198.51.100.10")
	b.outside.serve(t, 9001)
	ga.mustNotReach(t, "10.77.2.98", 9001)

	// Established connections survive rule and peer changes.
	open, _, err := ga.connect("10.77.2.1", 6443)
	if err != nil {
		t.Fatal(err)
	}
	defer open.Close()
	guarded.Firewall.Ingress = []metalv1.FirewallRule{{Protocol: "tcp", Ports: "22", Prefixes: prefixes("10.77.0.0/16")}}
	b.ensure(1, guarded)
	other := metalv1.Peer{Node: "c", PublicKey: "aGVsbG8gd29ybGQgaGVsbG8gd29ybGQgaGVsbG8gMDA=", AllowedPrefixes: prefixes("10.77.9.0/24")}
	a.peers(ma, peerA, peerB, other)
	echoes(t, open)
	ga.mustNotReach(t, "10.77.2.1", 6443)
	ga.mustReach(t, "10.77.2.1", 22, "10.77.1.1")

	// A local VM takes precedence over a stale peer prefix.
	moved := peerB
	moved.AllowedPrefixes = append(prefixes("10.77.1.2/32"), moved.AllowedPrefixes...)
	peerA.AllowedPrefixes = prefixes("10.77.1.1/32", "fd77:0:0:1::/64")
	a.peers(ma, peerA, moved)
	link = a.ensure(2, spec(1, 2))
	a.guest(2, link).static(link.Guest).serve(t, 80)
	ga.mustReach(t, "10.77.1.2", 80, "10.77.1.1")

	// Rate limits treat peer prefixes as private.
	limited := spec(1, 1)
	limited.PrivateMbps = 8
	a.ensure(1, limited)
	if out := a.host.run(t, "ip netns exec "+a.net.namespace(1)+" nft list set inet freehold mesh4"); !strings.Contains(out, "10.77.2.0/24") {
		t.Errorf("mesh set lacks the peer prefix:\n%s", out)
	}
}
