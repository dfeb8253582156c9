package linux

import (
	"bytes"
	"fmt"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netns"
	"golang.org/x/sys/unix"
)

// LinkAddresses returns the addresses that the host sees for the routed interface of a slot that has neither a
// public nor a mesh address of their family.
func (n *Network) LinkAddresses(slot int) []netip.Addr {
	return []netip.Addr{n.link4(slot), n.link6(slot)}
}

// IsBehindPort reports whether source is a neighbor of the host whose frames arrive through a bridged interface of
// the slot. It is false for a source that the host reaches through a router.
func (n *Network) IsBehindPort(slot int, source netip.Addr) (bool, error) {
	h, err := netlink.NewHandleAt(netns.NsHandle(n.host.fd), unix.NETLINK_ROUTE)
	if err != nil {
		return false, fmt.Errorf("open netlink: %w", err)
	}
	defer h.Close()
	neighbors, err := listNeighbors(h, unix.AF_UNSPEC)
	if err != nil {
		return false, fmt.Errorf("list neighbors: %w", err)
	}
	neighbors = slices.DeleteFunc(neighbors, func(e netlink.Neigh) bool { return addrOf(e.IP) != source })
	// The guest may use other MAC addresses than that of its interface, for example for a bridge of its own.
	learned, err := listNeighbors(h, unix.AF_BRIDGE)
	if err != nil {
		return false, fmt.Errorf("list the forwarding entries of bridges: %w", err)
	}
	for _, e := range learned {
		if !slices.ContainsFunc(neighbors, func(other netlink.Neigh) bool { return bytes.Equal(other.HardwareAddr, e.HardwareAddr) }) {
			continue
		}
		port, err := h.LinkByIndex(e.LinkIndex)
		if err != nil {
			return false, fmt.Errorf("get the bridge port of %s: %w", e.HardwareAddr, err)
		}
		if owner, ok := n.portSlot(port.Attrs().Name); ok && owner == slot {
			return true, nil
		}
	}
	return false, nil
}

func listNeighbors(h *netlink.Handle, family int) (all []netlink.Neigh, err error) {
	err = retryDump(func() (err error) {
		all, err = h.NeighList(0, family)
		return err
	})
	return all, err
}
