//go:build integration && soak

//soak:part hardware

package linux

import (
	"cmp"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestBridgeDrift(t *testing.T) {
	m := newTestHost(t)
	m.host.run(t, bridgeUplink)
	m.bridgedGuest(1, 0)
	defer m.run()()
	fault := func() error { return m.net.Fault(1) }
	port := m.net.port(1, 2)
	type drift struct{ damage, fault, remedy string }
	drifts := []drift{
		{damage: "ip link set " + port + " nomaster"},
		{damage: "ip link set " + port + " down"},
		{damage: "ip link add br1 type bridge; ip link set " + port + " master br1"},
		{"ip link del br0", "no bridge br0", bridgeUplink},
		{"ip link set eth0 nomaster", "no link to the LAN", "ip link set eth0 master br0"},
		{"ip link set br0 down", "br0 is down", "ip link set br0 up"},
	}
	if _, err := m.host.try("sysctl -w net.bridge.bridge-nf-call-iptables=1"); err == nil {
		drifts = append(drifts, drift{
			"nft 'table ip t { chain c { type filter hook forward priority 0; policy drop; }; }'", "drops bridged IPv4 traffic",
			"nft add rule t c iifname br0 oifname br0 accept",
		}, drift{
			"nft 'table ip6 t { chain c { type filter hook forward priority 0; policy drop; }; }'", "drops bridged IPv6 traffic",
			"sysctl -w net.bridge.bridge-nf-call-ip6tables=0",
		}, drift{
			"ip link set br0 type bridge nf_call_ip6tables 1", "drops bridged IPv6 traffic",
			"nft add rule ip6 t c iifname br0 oifname br0 accept",
		})
	}
	for _, d := range drifts {
		t.Log(d.damage)
		m.host.run(t, d.damage)
		waitFault(t, fault, d.fault)
		m.host.run(t, d.remedy)
		waitFault(t, fault, "")
		wait.NoError(t, "the guest answers", func() error { return m.outside.ping("192.0.2.201", dropTimeout) })
	}

	m.host.run(t, "ip link set eth0 mtu 9000")
	wait.Until(t, "the bridge follows its uplink's MTU", func() (string, bool) {
		link := m.host.run(t, "ip link show br0")
		return link, strings.Contains(link, "mtu 9000")
	})
	m.outside.run(t, "ip link set eth0 down")
	waitFault(t, fault, "no link to the LAN")
	waitFault(t, m.net.HostFault, "uplink br0 is down")
	if bridge := m.net.Bridges()[0]; bridge.Up {
		t.Errorf("without a carrier: %+v", bridge)
	}
	m.outside.run(t, "ip link set eth0 up")
	m.host.run(t, "ip link del "+port)
	waitFault(t, fault, ErrUnplugged.Error())
	if m.net.CheckConnected(1, m.net.attachment(1).portStatus().nics) == nil {
		t.Error("a replaced port counts as connected")
	}
}

func TestBridgeThatLostItsPortIsNotPrivate(t *testing.T) {
	m := newTestHost(t)
	check := func() error { return m.net.CheckBridges([]metalv1.BridgedNIC{{Bridge: "br0"}}) }
	add := func(port string) string {
		return "ip link add " + port + " up master br0 type veth peer name p" + port + "; ip link set p" + port + " up"
	}
	const cutOff = "no link to the LAN"
	for _, step := range []struct{ command, fault string }{
		{"ip link add br0 up type bridge", ""},
		{"ip tuntap add tap0 mode tap; ip link set tap0 up master br0", cutOff},
		{"ip link del tap0", cutOff},
		{add("veth1"), ""},
		{"ip link del veth1", cutOff},
		{add("usb0"), ""},
		{"ip link del usb0", cutOff},
		{add("veth1"), cutOff},
		{add("usb1"), ""},
		{"ip link set pusb1 down", cutOff},
		{"ip link del br0; ip link add br0 up type bridge", cutOff},
	} {
		t.Log(step.command)
		m.host.run(t, step.command)
		waitFault(t, check, step.fault)
	}
	m.start()
	if m.net.Bridges()[0].Up {
		t.Error("the bridge is up after a restart")
	}
	waitFault(t, check, cutOff)
	for _, step := range []struct{ uplink, command, fault string }{
		{NoUplink, "true", ""},
		{"veth2", add("usb2"), cutOff},
		{"veth2", add("veth2") + "; ip link del usb2", ""},
		{"veth2", add("veth3") + "; ip link del veth2", cutOff},
	} {
		t.Log(step.uplink, step.command)
		m.start()
		m.net.BridgeUplinks = map[string][]string{"br0": {step.uplink}}
		m.host.run(t, step.command)
		waitFault(t, check, step.fault)
	}
}

func TestSpanningTreeIsAwaited(t *testing.T) {
	m := newTestHost(t)
	m.host.run(t, bridgeUplink+"; ip link set br0 type bridge forward_delay 400 stp_state 1")
	m.bridgedGuest(1, 0)
	fault := func() error { return m.net.Fault(1) }
	waitFault(t, fault, "spanning tree on bridge br0")
	waitFault(t, fault, "")
	if port := m.host.run(t, "bridge link show dev "+m.net.port(1, 2)); !strings.Contains(port, "state forwarding") {
		t.Errorf("no fault is reported for %s", port)
	}
}

func TestBridgedGuestsHaveSeparateQuotas(t *testing.T) {
	m := newTestHost(t)
	if _, err := m.host.try("sysctl -w net.bridge.bridge-nf-call-iptables=1"); err != nil {
		t.Skipf("br_netfilter is not loaded: %v", err)
	}
	m.host.run(t, bridgeUplink)
	m.net.quota.tableSize = testTableSize
	m.outside.serve(t, 80)
	busy, quiet := m.bridgedGuest(1, 0), m.bridgedGuest(3, 0)
	busy.run(t, "ip link set eth0 address 02:00:00:00:00:77")
	link := m.ensure(2, publicSpec(2))
	routed := m.guest(2, link).static(link.Guest)
	conns := append(busy.hold(t, outside4, 30), m.outside.hold(t, "192.0.2.201", 30)...)
	m.enforceQuota()

	busy.mustNotReach(t, outside4, 80)
	m.outside.mustNotReach(t, "192.0.2.201", 80)
	mustEcho(t, conns)
	quiet.hold(t, outside4, 1)
	m.outside.hold(t, "192.0.2.203", 1)
	routed.hold(t, outside4, 1)
	m.host.hold(t, outside4, 1)
	waitFault(t, func() error { return m.net.Fault(1) }, errOverQuota.Error())
	waitFault(t, func() error { return m.net.Fault(3) }, "")
	waitFault(t, func() error { return m.net.Fault(2) }, "")

	m.net.quota.tableSize *= 2
	m.enforceQuota()
	busy.hold(t, outside4, 1)

	m.host.run(t, "(echo flush ruleset; nft list ruleset) | nft --check -f -")
	busy.unplug()
	pathtest.Must(t, m.net.Remove(t.Context(), 1))
	m.net.purgeFlows()
	if got := m.assuredEntries(); got != 4 {
		t.Errorf("the table has %d entries after the busy VM left, want 4", got)
	}
}

// TestVLANs is also run in a guest by TestBridgedDebian in test/metal.
func TestVLANs(t *testing.T) {
	m := newTestHost(t)
	m.host.run(t, bridgeUplink)
	if _, err := m.host.try("ip link set br0 type bridge vlan_filtering 1"); err != nil {
		t.Skipf("the kernel cannot filter VLANs: %v", err)
	}
	ten, native := m.bridgedGuest(1, 10), m.bridgedGuest(2, 0)
	defer m.run()()
	fault := func() error { return m.net.Fault(1) }
	waitFault(t, fault, "bridge vlan add dev eth0 vid 10")
	m.host.run(t, "bridge vlan add dev eth0 vid 2-4094")
	waitFault(t, fault, "")
	m.outside.run(t, "ip link add link eth0 name ten up type vlan id 10; ip route add 192.0.2.201 dev ten src "+outside4)
	m.outside.mustReach(t, "192.0.2.201", 80, outside4)
	m.outside.mustReach(t, "192.0.2.202", 80, outside4)
	checkFrames(t, m.outside, ten.namespace, "vlan10")
	checkFrames(t, m.outside, native.namespace, "broadcast", "multicast")
	checkFrames(t, ten.namespace, m.outside, "broadcast", "multicast")
	checkFrames(t, ten.namespace, native.namespace)
	checkFrames(t, native.namespace, ten.namespace)

	port := m.net.port(1, 2)
	m.host.run(t, "bridge vlan add vid 20 pvid untagged dev "+port)
	wait.Until(t, "the port has only its VLAN", func() (string, bool) {
		vlans := m.host.run(t, "bridge -j vlan show dev "+port)
		return vlans, strings.Contains(vlans, `[{"vlan":10,"flags":["PVID","Egress Untagged"]}]`)
	})
	m.host.run(t, "ip link set br0 type bridge vlan_filtering 0")
	waitFault(t, fault, "turn on its VLAN filtering")
	checkFrames(t, ten.namespace, native.namespace)
}

// TestVLANsAfterFailover is also run in a guest by TestBridgedDebian in test/metal.
func TestVLANsAfterFailover(t *testing.T) {
	stale, next := bridgedHosts(t)
	for _, m := range []*testHost{stale, next} {
		if _, err := m.host.try("ip link set br0 type bridge vlan_filtering 1; bridge vlan add dev eth0 vid 10-20"); err != nil {
			t.Skipf("the kernel cannot filter VLANs: %v", err)
		}
	}
	inVLAN := func(slot, epoch, vlan int) network.Attachment {
		a := bridgedInEpoch(slot, epoch)
		a.Bridged[0].VLAN = vlan
		return a
	}
	stale.startBridged(inVLAN(1, 1, 10), 80)
	stale.startBridged(inVLAN(2, 1, 10), 80)
	stale.startBridged(inVLAN(3, 1, 0), 80)
	next.attach(inVLAN(1, 2, 20))
	next.attach(inVLAN(2, 2, 10))
	next.attach(inVLAN(3, 2, 0))
	for _, slot := range []int{2, 3} {
		waitFault(t, func() error { return cmp.Or(stale.net.shared.ageYields(), stale.net.Fault(slot)) }, errYielded.Error())
	}
	stale.wantYieldFault(1, false, "after a notice in another VLAN")
}
