package linux

import (
	"fmt"
	"hash/fnv"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
)

// Interface names inside a VM's namespace.
const (
	tapName   = "tap0"
	innerName = "up0"
)

const (
	netnsDir = "/run/netns"
	// maxSlot is the largest slot that fits in a link address.
	maxSlot = 65535
	// routeProtocol tags our routes. With routePriority, local VMs take precedence over mesh peers.
	routeProtocol = 199
	routePriority = 100
)

// prefixPattern forbids a trailing digit, which would be ambiguous with the slot number.
var prefixPattern = regexp.MustCompile(`^([a-z0-9]{0,7}[a-z])?$`)

// names derives interface names, addresses and groups from a daemon's prefix.
type names struct{ prefix string }

func (n names) namespace(slot int) string { return fmt.Sprintf("fh-%s%d", n.prefix, slot) }
func (n names) path(slot int) string      { return filepath.Join(netnsDir, n.namespace(slot)) }
func (n names) veth(slot int) string      { return fmt.Sprintf("fh%s%d", n.prefix, slot) }
func (n names) mesh() string              { return "fhm" + n.prefix }

func (n names) table() string {
	if n.prefix == "" {
		return "freehold"
	}
	return "freehold_" + n.prefix
}

// port returns the name of a bridged NIC's tap device: that of the veth and a letter.
func (n names) port(slot, index int) string { return fmt.Sprintf("%s%c", n.veth(slot), 'a'+index) }

// portSlot is the inverse of port.
func (n names) portSlot(name string) (int, bool) {
	last := len(name) - 1
	slot, ok := n.vethSlot(name[:last])
	return slot, ok && name[last] >= 'a' && name[last] < 'a'+metalv1.MaxBridgedNICs
}

// vethSlot is the inverse of veth.
func (n names) vethSlot(name string) (int, bool) { return slotOf(name, "fh"+n.prefix) }

func slotOf(name, prefix string) (int, bool) {
	digits, ok := strings.CutPrefix(name, prefix)
	slot, err := strconv.Atoi(digits)
	canonical := err == nil && strconv.Itoa(slot) == digits
	inRange := slot > 0 && slot <= maxSlot
	return slot, ok && canonical && inRange
}

// salt separates the link addresses and interface groups of different daemons. It is 0 for the
// empty prefix and 1 to 4094 otherwise.
func (n names) salt() uint32 {
	if n.prefix == "" {
		return 0
	}
	h := fnv.New32a()
	h.Write([]byte(n.prefix))
	return 1 + h.Sum32()%4094
}

// group returns the interface group of a host-side veth. It encodes the egress mode, so the host's
// rules need not list VMs.
func (n names) group(e metalv1.Egress) uint32 {
	base := 0x66680000 | n.salt()<<2
	switch e {
	case metalv1.EgressUplink:
		return base
	case metalv1.EgressMesh:
		return base + 1
	}
	return base + 2
}

// groupMask clears the two bits of an interface group that hold the egress mode.
const groupMask = ^uint32(3)

// link4 and link6 return the veth address of a slot. Slot 0 is the host side.
func (n names) link4(slot int) netip.Addr {
	a := network.LinkIPv4.Addr().As4()
	salt := n.salt()
	a[0] |= byte(salt >> 8)
	a[1], a[2], a[3] = byte(salt), byte(slot>>8), byte(slot)
	return netip.AddrFrom4(a)
}

func (n names) link6(slot int) netip.Addr {
	a := network.LinkIPv6.Addr().As16()
	salt := n.salt()
	a[4], a[5], a[14], a[15] = byte(salt>>8), byte(salt), byte(slot>>8), byte(slot)
	return netip.AddrFrom16(a)
}

func (n names) links4() netip.Prefix { return netip.PrefixFrom(n.link4(0), 16) }
func (n names) links6() netip.Prefix { return netip.PrefixFrom(n.link6(0), 64) }

// mac returns the MAC address of one end of a slot's veth pair.
func (n names) mac(slot int, inner bool) net.HardwareAddr {
	salt := n.salt()
	m := net.HardwareAddr{0x02, 0xf4, byte(salt >> 8), byte(salt), byte(slot >> 8), byte(slot)}
	if inner {
		m[1]++
	}
	return m
}

// namespaceSlots returns the slots that have a namespace file.
func (n names) namespaceSlots() ([]int, error) {
	entries, err := os.ReadDir(netnsDir)
	if os.IsNotExist(err) {
		return nil, nil
	}
	var slots []int
	for _, e := range entries {
		if slot, ok := slotOf(e.Name(), "fh-"+n.prefix); ok {
			slots = append(slots, slot)
		}
	}
	return slots, err
}

// Addresses that are identical in every VM.
var (
	gateway4   = network.PrivateIPv4.Addr().Next()
	guest4     = gateway4.Next()
	gateway6   = network.PrivateIPv6.Addr().Next()
	guest6     = gateway6.Next()
	gatewayLL  = netip.MustParseAddr("fe80::1")
	linkLocal6 = netip.MustParsePrefix("fe80::/10")
)
