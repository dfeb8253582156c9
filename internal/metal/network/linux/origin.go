package linux

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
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
	// Only the path that replies take counts. A guest can claim the same addresses on any other.
	link, err := directLink(h, source)
	if link == nil {
		return false, err
	}
	neighbors, err := listNeighbors(h, unix.AF_UNSPEC)
	if err != nil {
		return false, fmt.Errorf("list neighbors: %w", err)
	}
	i := slices.IndexFunc(neighbors, func(e netlink.Neigh) bool { return e.LinkIndex == link.Attrs().Index && addrOf(e.IP) == source })
	if i < 0 {
		return false, nil
	}
	vlan, err := vlanOf(h, link)
	if err != nil {
		return false, err
	}
	bridge := cmp.Or(link.Attrs().ParentIndex, link.Attrs().Index)
	// The guest may use other MAC addresses than that of its interface, for example for a bridge of its own.
	learned, err := listNeighbors(h, unix.AF_BRIDGE)
	if err != nil {
		return false, fmt.Errorf("list the forwarding entries of bridges: %w", err)
	}
	for _, e := range learned {
		inVLAN := e.Vlan == 0 || e.Vlan == vlan // it is 0 unless the bridge filters VLANs
		if e.MasterIndex != bridge || !inVLAN || !bytes.Equal(e.HardwareAddr, neighbors[i].HardwareAddr) {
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

// directLink returns the link on which the host reaches target without a router, or nil.
func directLink(h *netlink.Handle, target netip.Addr) (netlink.Link, error) {
	routes, err := h.RouteGet(target.AsSlice())
	switch {
	case errors.Is(err, unix.ENETUNREACH) || errors.Is(err, unix.EHOSTUNREACH):
		return nil, nil
	case err != nil:
		return nil, fmt.Errorf("get the route to %s: %w", target, err)
	case len(routes) == 0 || routes[0].Gw != nil || routes[0].Via != nil:
		return nil, nil
	}
	link, err := h.LinkByIndex(routes[0].LinkIndex)
	if err != nil {
		return nil, fmt.Errorf("get the link to %s: %w", target, err)
	}
	return link, nil
}

// vlanOf returns the VLAN of the frames that the host sends on link, or 0.
func vlanOf(h *netlink.Handle, link netlink.Link) (int, error) {
	if tagged, ok := link.(*netlink.Vlan); ok {
		return tagged.VlanId, nil
	}
	var vlans map[int32][]*nl.BridgeVlanInfo
	err := retryDump(func() (err error) {
		vlans, err = h.BridgeVlanList()
		return err
	})
	if err != nil {
		return 0, fmt.Errorf("list VLANs: %w", err)
	}
	for _, vlan := range vlans[int32(link.Attrs().Index)] {
		if vlan.PortVID() {
			return int(vlan.Vid), nil
		}
	}
	return 0, nil
}

func listNeighbors(h *netlink.Handle, family int) (all []netlink.Neigh, err error) {
	err = retryDump(func() (err error) {
		all, err = h.NeighList(0, family)
		return err
	})
	return all, err
}
