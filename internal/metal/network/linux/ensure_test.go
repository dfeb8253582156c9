//go:build integration

package linux

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// dumpState returns the network state of the host and a slot, without volatile fields.
func (m *testHost) dumpState(slot int) string {
	m.t.Helper()
	state, err := m.tryDumpState(slot)
	if err != nil {
		m.t.Fatal(err)
	}
	return state
}

// tryDumpState can fail while the state is changing.
func (m *testHost) tryDumpState(slot int) (string, error) {
	ns, err := openNamespace(m.net.path(slot))
	if err != nil {
		return "", err
	}
	var errs []error
	run := func(n *namespace, command string) string {
		out, err := n.try(command)
		errs = append(errs, err)
		return out
	}
	defer ns.close()
	const look = `ip -o addr | grep -v 'fhm\|hsem' | sed 's/^[0-9]*: //; s/@if[0-9]*//'; ip route; ip -6 route; ip neigh show nud permanent; ip neigh show proxy
		ip -o link | sed 's/^[0-9]*: //; s/@if[0-9]*//; s/link-netns.*//; s/qdisc [a-z]*//; s/qlen.*//'
		tc qdisc show | grep 'htb\|bfifo' | sed -E 's/ (refcnt|direct_packets_stat) [0-9]+//g'
		for link in $(ip -br link | sed 's/[@ ].*//'); do tc class show dev $link | sed "s/^/$link /"; done
		cat /proc/sys/net/ipv4/conf/*/forwarding /proc/sys/net/ipv6/conf/all/forwarding`
	var all string
	for _, n := range []*namespace{ns, m.host} {
		// An unopened tap device eventually loses its carrier.
		lines := strings.Split(strings.ReplaceAll(run(n, look), " linkdown", ""), "\n")
		slices.Sort(lines)
		all += strings.Join(lines, "\n") + "\n" + run(n, "nft list ruleset | sed '/elements = .*expires/d'")
	}
	all += run(m.host, `{ ip rule; ip -6 rule; } | grep -v local
		for link in $(ip -br link | sed 's/[@ ].*//' | sort); do tc filter show dev $link ingress; tc filter show dev $link egress; done | sed -E 's/( id |-map-)[0-9]*//g'`)
	return all, errors.Join(errs...)
}

func TestEnsureRepairs(t *testing.T) {
	m := newTestHost(t)
	spec, want := m.testRepairs(func(spec metalv1.NetworkSpec, damage, want string) {
		m.ensure(1, spec)
		if got := m.dumpState(1); got != want {
			t.Errorf("after %q:\n%s", damage, diff(want, got))
		}
	})
	// A restart changes nothing.
	m.net.Close()
	m.start()
	m.ensure(1, spec)
	if got := m.dumpState(1); got != want {
		t.Errorf("after a restart:\n%s", diff(want, got))
	}
}

// testRepairs damages the network of a VM in every way, and calls repair after each with the state to
// restore.
func (m *testHost) testRepairs(repair func(spec metalv1.NetworkSpec, damage, want string)) (spec metalv1.NetworkSpec, want string) {
	t := m.t
	m.host.run(t, "ip link add "+m.net.mesh()+" mtu 1400 type veth peer name hsem; ip link set "+m.net.mesh()+" up; ip link set hsem up")
	spec = meshed(metalv1.EgressUplink, 1)
	spec.PublicIPv4 = addr("192.0.2.77")
	spec.PrivateMbps, spec.PublicMbps = 100, 50
	spec.Firewall.Enabled = true
	link := m.ensure(1, spec)
	want = m.dumpState(1)
	if again := m.ensure(1, spec); fmt.Sprint(again) != fmt.Sprint(link) {
		t.Errorf("second Ensure = %+v, want %+v", again, link)
	}
	inside := "ip netns exec " + m.net.namespace(1) + " "
	table, veth := m.net.table(), m.net.veth(1)
	for _, damage := range []string{
		inside + "ip link del tap0",
		inside + "ip link set tap0 down",
		inside + "ip link set tap0 mtu 900",
		inside + "ip link del up0",
		inside + "ip link set up0 down",
		inside + "ip addr flush dev tap0",
		inside + "ip addr add 203.0.113.5/24 dev tap0",
		inside + "ip route del default",
		inside + "ip -6 route del default",
		inside + "ip route del 10.77.0.1",
		inside + "ip neigh del 198.18.0.2 dev tap0",
		inside + "ip neigh replace 198.18.0.2 lladdr 52:54:00:11:11:11 nud permanent dev tap0",
		inside + "sysctl -qw net.ipv4.ip_forward=0",
		inside + "sysctl -qw net.ipv4.conf.tap0.forwarding=0",
		inside + "nft flush ruleset",
		inside + "nft flush chain inet freehold forward",
		inside + "nft add rule inet freehold egress accept",
		inside + "tc qdisc del dev tap0 root",
		inside + "tc qdisc del dev up0 parent 1:1",
		inside + "tc class change dev tap0 classid 1:2 htb rate 9gbit",
		"ip link del " + veth,
		"ip link set " + veth + " down",
		"ip link set " + veth + " group 0",
		"ip link set " + veth + " address 02:00:00:00:00:99",
		"ip route del 10.77.0.1",
		"ip -6 route del fd77::1",
		"ip route del 192.0.2.77",
		"ip neigh del proxy 192.0.2.77 dev eth0",
		"ip neigh flush nud permanent dev " + veth,
		"sysctl -qw net.ipv4.conf.eth0.forwarding=0 net.ipv6.conf.all.forwarding=0",
		"nft delete table inet " + table,
		"nft flush chain inet " + table + " input",
		"nft add table inet " + table + " '{ flags dormant; }'",
		"tc qdisc del dev " + veth + " clsact",
		"tc filter del dev " + veth + " egress",
		"tc filter del dev " + m.net.mesh() + " ingress",
		"ip rule del pref 0 blackhole; ip -6 rule del pref 0 blackhole",
		"nft delete element inet " + table + " public { 192.0.2.77 }",
		"nft add element inet " + table + " public { 192.0.2.1 }",
		"umount -l " + m.net.path(1) + "; rm " + m.net.path(1),
		"umount -l " + m.net.path(1) + "; : > " + m.net.path(1),
	} {
		m.host.run(t, damage)
		repair(spec, damage, want)
	}
	return spec, want
}

func diff(a, b string) string { return cmp.Diff(strings.Split(a, "\n"), strings.Split(b, "\n")) }

func TestUpdateAndRemoveCleanUp(t *testing.T) {
	m := newTestHost(t)
	empty := m.host.run(t, "ip -o link; ip route; ip -6 route; ip rule; ip -6 rule; nft list ruleset; ip neigh show proxy")
	full := meshed(metalv1.EgressUplink, 1)
	full.PublicIPv4, full.PublicMbps, full.Firewall.Enabled = addr("192.0.2.77"), 10, true
	bare := metalv1.NetworkSpec{Egress: metalv1.EgressNone}
	m.ensure(1, bare)
	want := m.dumpState(1)
	m.ensure(1, full)
	m.ensure(1, bare)
	if got := m.dumpState(1); got != want {
		t.Errorf("changed and changed back:\n%s", diff(want, got))
	}
	m.ensure(1, full)
	if slots, err := m.net.Slots(t.Context()); err != nil || !slices.Equal(slots, []int{1}) {
		t.Errorf("slots are %v, %v", slots, err)
	}
	for range 2 {
		if err := m.net.Remove(t.Context(), 1); err != nil {
			t.Fatal(err)
		}
	}
	if slots, err := m.net.Slots(t.Context()); err != nil || len(slots) > 0 {
		t.Errorf("slots are %v, %v", slots, err)
	}
	if _, err := os.Stat(m.net.path(1)); !os.IsNotExist(err) {
		t.Errorf("%s: %v", m.net.path(1), err)
	}
	if left := m.host.run(t, "ip -o link; ip route; ip -6 route; ip rule; ip -6 rule; nft list ruleset; ip neigh show proxy"); left != empty {
		t.Errorf("left on the host:\n%s", diff(empty, left))
	}
}

// Slots reports partially removed slots, and Remove cleans them up.
func TestLeftoversAreFound(t *testing.T) {
	m := newTestHost(t)
	for slot, cut := range map[int]string{
		1: "umount -l %[1]s; rm %[1]s",
		2: "ip link del %[2]s",
		3: "ip netns exec %[3]s ip link del tap0",
		4: "umount -l %[1]s",
	} {
		spec := metalv1.NetworkSpec{Egress: metalv1.EgressUplink, PublicIPv4: addr(fmt.Sprintf("192.0.2.10%d", slot))}
		m.ensure(slot, spec)
		m.host.run(t, fmt.Sprintf(cut, m.net.path(slot), m.net.veth(slot), m.net.namespace(slot)))
	}
	m.net.Close()
	m.start()
	slots, err := m.net.Slots(t.Context())
	if err != nil || !slices.Equal(slots, []int{1, 2, 3, 4}) {
		t.Errorf("slots are %v, %v", slots, err)
	}
	for _, slot := range slots {
		if err := m.net.Remove(t.Context(), slot); err != nil {
			t.Error(err)
		}
	}
	if slots, err := m.net.Slots(t.Context()); err != nil || len(slots) > 0 {
		t.Errorf("slots are %v, %v", slots, err)
	}
	if out := m.host.run(t, "ip neigh show proxy; nft list ruleset; ip -o link show type veth | grep -v ' eth0' || true"); out != "" {
		t.Errorf("left on the host:\n%s", out)
	}
}

// churn runs in a subprocess and changes a VM's network until it is killed.
func churn(prefix, host string) error {
	n, err := New(Config{Prefix: prefix, Host: host, Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		return err
	}
	ctx := context.Background()
	for {
		for _, spec := range []metalv1.NetworkSpec{fullSpec(), {Egress: metalv1.EgressNone}, fullSpec()} {
			if _, err := n.Ensure(ctx, attachmentOf(1, spec)); err != nil {
				return err
			}
		}
		if err := n.Remove(ctx, 1); err != nil {
			return err
		}
	}
}

func fullSpec() metalv1.NetworkSpec {
	spec := meshed(metalv1.EgressUplink, 1)
	spec.PublicIPv4, spec.PublicMbps, spec.Firewall.Enabled = addr("192.0.2.77"), 10, true
	return spec
}

// After a crash at any point, the next daemon can repair or remove the slot.
func TestCrashRecovery(t *testing.T) {
	m := newTestHost(t)
	left := func() string {
		return m.host.run(t, "ip -o link | sed 's/@.*//'; ip route; ip -6 route; nft list ruleset; ip neigh show proxy")
	}
	empty := left()
	m.ensure(1, fullSpec())
	want := m.dumpState(1)
	for i := range 25 {
		// One daemon serves a guest at a time.
		m.net.Close()
		daemon := proctest.Start(t, exec.Command(os.Args[0], "churn", m.prefix, m.hostPath))
		<-time.After(time.Duration(20+rand.IntN(300)) * time.Millisecond)
		daemon.Kill()
		if output := daemon.Output(); output != "" {
			t.Fatalf("the daemon failed: %s", output)
		}
		m.start()
		if i%2 == 0 {
			m.ensure(1, fullSpec())
			if got := m.dumpState(1); got != want {
				t.Fatalf("not repaired:\n%s", diff(want, got))
			}
			continue
		}
		slots, err := m.net.Slots(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		for _, slot := range slots {
			if err := m.net.Remove(t.Context(), slot); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := os.Stat(m.net.path(1)); !os.IsNotExist(err) {
			t.Fatalf("%s: %v", m.net.path(1), err)
		}
		if got := left(); got != empty {
			t.Fatalf("left on the host:\n%s", diff(empty, got))
		}
	}
}

func TestEnsureIsIdempotent(t *testing.T) {
	m := newTestHost(t)
	spec := meshed(metalv1.EgressUplink, 1)
	spec.PublicMbps = 10
	m.ensure(1, spec)
	a := m.net.attachment(1)
	generations := func() (all [2]uint32) {
		for i, ns := range []*namespace{m.host, a.ns} {
			q, err := ns.queryTables()
			if err != nil {
				t.Fatal(err)
			}
			if all[i], err = q.generation(); err != nil {
				t.Fatal(err)
			}
			_ = q.close()
		}
		return all
	}
	before := generations()
	log := filepath.Join(t.TempDir(), "monitor")
	out, err := os.Create(log)
	if err != nil {
		t.Fatal(err)
	}
	defer out.Close()
	var monitors []*exec.Cmd
	for _, ns := range []*namespace{m.host, a.ns} {
		c := exec.Command("ip", "monitor", "link", "address", "route", "neigh")
		c.Stdout = out
		if err := ns.do(c.Start); err != nil {
			t.Fatal(err)
		}
		monitors = append(monitors, c)
	}
	sees := func(ns *namespace, name string) {
		wait.NoError(t, "a change is seen", func() error {
			ns.run(t, "ip link set "+name+" alias "+uniqueLetters())
			b, err := os.ReadFile(log)
			if err == nil && !strings.Contains(string(b), name) {
				err = fmt.Errorf("%s is not in the output of ip monitor: %q", name, b)
			}
			return err
		})
	}
	sees(m.host, m.net.veth(1))
	sees(a.ns, tapName)
	_ = out.Truncate(0)
	for range 5 {
		m.ensure(1, spec)
	}
	for _, c := range monitors {
		_ = c.Process.Signal(syscall.SIGTERM)
		_ = c.Wait()
	}
	b, _ := os.ReadFile(log)
	if changes := strings.TrimSpace(strings.Trim(string(b), "\x00")); strings.Contains(strings.ReplaceAll(changes, "alias", ""), "Deleted") {
		t.Errorf("changed:\n%s", changes)
	}
	if after := generations(); after != before {
		t.Errorf("rules were written again: generations %v, were %v", after, before)
	}
	// A change to an unrelated table must not trigger a rewrite.
	m.host.run(t, "nft add table ip theirs")
	theirs := generations()
	m.ensure(1, spec)
	if after := generations(); after != theirs {
		t.Errorf("rules were written again: generations %v, were %v", after, theirs)
	}
}

func TestTapOwnership(t *testing.T) {
	m := newTestHost(t)
	link := m.ensure(1, metalv1.NetworkSpec{Egress: metalv1.EgressNone})
	open := func(uid int) error {
		ns, err := openNamespace(link.Namespace)
		if err != nil {
			t.Fatal(err)
		}
		defer ns.close()
		done := make(chan error)
		go func() {
			// Never unlock, so that the runtime discards the thread.
			runtime.LockOSThread()
			if err := unix.Setns(ns.fd, unix.CLONE_NEWNET); err != nil {
				done <- err
				return
			}
			fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_CLOEXEC, 0)
			if err != nil {
				done <- err
				return
			}
			defer unix.Close(fd)
			if _, _, errno := unix.RawSyscall(unix.SYS_SETRESUID, uintptr(uid), uintptr(uid), uintptr(uid)); errno != 0 {
				done <- errno
				return
			}
			done <- attachTap(fd, link.Tap)
		}()
		return <-done
	}
	if err := open(200001); err != nil {
		t.Error(err)
	}
	if err := open(200002); !errors.Is(err, unix.EPERM) {
		t.Errorf("another user opening the tap: %v", err)
	}
}

func publicSpec(slot int) metalv1.NetworkSpec {
	spec := meshed(metalv1.EgressUplink, slot)
	spec.PublicIPv4 = addr(fmt.Sprintf("192.0.2.7%d", slot))
	return spec
}

func TestConcurrentEnsure(t *testing.T) {
	m := newTestHost(t)
	m.outside.serve(t, 80)
	var all sync.WaitGroup
	links := make([]network.Link, 9)
	for slot := 1; slot < len(links); slot++ {
		spec := publicSpec(slot)
		all.Go(func() {
			var err error
			if links[slot], err = m.net.Ensure(t.Context(), attachmentOf(slot, spec)); err != nil {
				t.Error(err)
			}
		})
	}
	all.Wait()
	for slot := 1; slot < len(links); slot++ {
		// Ensure again to register the cleanup.
		m.ensure(slot, publicSpec(slot))
		g := m.guest(slot, links[slot]).static(links[slot].Guest)
		g.mustReach(t, outside4, 80, fmt.Sprintf("192.0.2.7%d", slot))
	}
	for slot := 1; slot < len(links); slot++ {
		all.Go(func() {
			if err := m.net.Remove(t.Context(), slot); err != nil {
				t.Error(err)
			}
		})
	}
	all.Wait()
	if slots, err := m.net.Slots(t.Context()); err != nil || len(slots) > 0 {
		t.Errorf("slots are %v, %v", slots, err)
	}
}

// Several metalds share a host when their prefixes differ.
func TestTwoDaemonsShareHost(t *testing.T) {
	m := newTestHost(t)
	m.outside.serve(t, 80)
	c := m.config()
	c.Prefix = m.prefix + "x"
	other, err := New(c)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { other.Close() })
	m2 := &testHost{t: t, net: other, host: m.host, hostPath: m.hostPath, prefix: c.Prefix, outside: m.outside}
	a, b := m.ensure(1, meshed(metalv1.EgressUplink, 1)), m2.ensure(1, meshed(metalv1.EgressUplink, 2))
	ga, gb := m.guest(1, a).static(a.Guest), m2.guest(1, b).static(b.Guest)
	ga.mustReach(t, outside4, 80, hostUplink4)
	gb.mustReach(t, outside4, 80, hostUplink4)
	gb.serve(t, 80)
	ga.mustNotReach(t, "10.77.0.2", 80)
	if slots, err := m.net.Slots(t.Context()); err != nil || !slices.Equal(slots, []int{1}) {
		t.Errorf("slots are %v, %v", slots, err)
	}
	if err := m.net.Remove(context.Background(), 1); err != nil {
		t.Fatal(err)
	}
	gb.mustReach(t, outside4, 80, hostUplink4)
}

// BenchmarkEnsureIdle measures a no-op Ensure on a host with 200 VMs.
func BenchmarkEnsureIdle(b *testing.B) {
	const vms = 200
	m := newTestHost(b)
	m.net.HostCacheTTL = 2 * time.Second
	for slot := 1; slot <= vms; slot++ {
		m.ensure(slot, meshed(metalv1.EgressUplink, slot))
	}
	var before, after unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &before); err != nil {
		b.Fatal(err)
	}
	defer func() {
		if err := unix.Getrusage(unix.RUSAGE_SELF, &after); err != nil {
			b.Fatal(err)
		}
		cpu := after.Utime.Nano() + after.Stime.Nano() - before.Utime.Nano() - before.Stime.Nano()
		b.ReportMetric(float64(cpu)/float64(b.N), "cpu-ns/op")
	}()
	for i := 0; b.Loop(); i++ {
		slot := i%vms + 1
		if _, err := m.net.Ensure(b.Context(), attachmentOf(slot, meshed(metalv1.EgressUplink, slot))); err != nil {
			b.Fatal(err)
		}
	}
}

func BenchmarkEnsureAndRemove(b *testing.B) {
	m := newTestHost(b)
	for b.Loop() {
		if _, err := m.net.Ensure(b.Context(), attachmentOf(1, meshed(metalv1.EgressUplink, 1))); err != nil {
			b.Fatal(err)
		}
		if err := m.net.Remove(b.Context(), 1); err != nil {
			b.Fatal(err)
		}
	}
}

// Slots fills the host cache at startup. The first Ensure must still configure the host.
func TestEnsureAfterSlots(t *testing.T) {
	m := newTestHost(t)
	m.net.HostCacheTTL = time.Hour
	if _, err := m.net.Slots(t.Context()); err != nil {
		t.Fatal(err)
	}
	m.ensure(1, metalv1.NetworkSpec{Egress: metalv1.EgressUplink})
	out := m.host.run(t, "cat /proc/sys/net/ipv4/conf/eth0/forwarding /proc/sys/net/ipv6/conf/all/forwarding")
	if strings.Join(strings.Fields(out), "") != "11" {
		t.Errorf("IPv4 and IPv6 forwarding = %q, want both enabled", out)
	}
}

// The elements of such a set take several netlink messages.
func TestMeshSetsHoldLargeRegion(t *testing.T) {
	const vms = 10_000
	var rules guestRules
	for _, a := range []netip.Addr{netip.MustParseAddr("10.200.0.0"), netip.MustParseAddr("fd00::")} {
		for range vms {
			rules.Mesh = append(rules.Mesh, single(a))
			a = a.Next().Next()
		}
	}
	host := newTestHost(t).host
	if _, err := host.ensureTable("large", nil, digest(&rules), rules.buildClasses); err != nil {
		t.Fatal(err)
	}
	for set, prefix := range map[string]string{"mesh4": "10.200.", "mesh6": "fd00::"} {
		listing := host.run(t, "nft list set inet large "+set)
		if n := strings.Count(listing, prefix); n != vms || strings.ContainsAny(listing, "-/") {
			t.Errorf("set %s has %d addresses, want %d and no ranges", set, n, vms)
		}
	}
}
