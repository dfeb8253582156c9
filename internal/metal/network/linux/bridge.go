package linux

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
)

// This file inspects the operator's bridges. metald never changes them or their other ports.

// bridgesFile holds view.bestPorts, in Config.BaseDir. The kernel cannot tell a bridge that has lost its port
// to the LAN from a private one.
const bridgesFile = "bridges.json"

// NoUplink in Config.BridgeUplinks marks a bridge as private to the host.
const NoUplink = "none"

// portRank orders the ports of a bridge by how likely they are to lead to a LAN. The values are stored.
type portRank int

const (
	dummyPort portRank = iota
	// virtualPort may belong to a VPN, a container or another hypervisor's guest.
	virtualPort
	externalPort
)

func rankOf(port netlink.Link) portRank {
	switch name := port.Attrs().Name; {
	case port.Type() == "dummy":
		return dummyPort
	case port.Type() == "tuntap" || strings.HasPrefix(name, "veth") || strings.HasPrefix(name, "vb-"):
		return virtualPort
	}
	return externalPort
}

// Bridges returns the host's bridges, sorted by name.
func (n *Network) Bridges() []metalv1.Bridge {
	if bridges := n.shared.bridges.Load(); bridges != nil {
		return *bridges
	}
	return nil
}

func (v *view) bridges() (all []metalv1.Bridge) {
	for name, link := range v.links {
		if bridge, ok := link.(*netlink.Bridge); ok {
			all = append(all, metalv1.Bridge{Name: name, Up: isUp(bridge) && !v.isCutOff(bridge), VLANFiltering: filtersVLANs(bridge)})
		}
	}
	slices.SortFunc(all, func(a, b metalv1.Bridge) int { return cmp.Compare(a.Name, b.Name) })
	return all
}

// CheckBridges returns why the host cannot connect one of nics to its LAN, or nil.
func (n *Network) CheckBridges(nics []metalv1.BridgedNIC) error {
	if len(nics) == 0 {
		return nil
	}
	s := &n.shared
	s.mu.Lock()
	defer s.mu.Unlock()
	s.invalidate()
	if err := s.refresh(); err != nil {
		return err
	}
	for _, nic := range nics {
		segment, err := s.view.segmentOf(nic)
		if err != nil {
			return err
		}
		if err := cmp.Or(s.view.checkSegment(segment), n.firewall.bridgeFault(nic.Bridge)); err != nil {
			return err
		}
	}
	return nil
}

// segment is the part of a bridge to which a NIC belongs.
type segment struct {
	bridge *netlink.Bridge
	// vlan is 0 if the bridge does not filter VLANs.
	vlan uint16
}

// segmentOf returns an error if nic must not join its bridge.
func (v *view) segmentOf(nic metalv1.BridgedNIC) (segment, error) {
	bridge, ok := v.links[nic.Bridge].(*netlink.Bridge)
	switch {
	case !ok:
		return segment{}, fmt.Errorf("the host has no bridge %s; create it", nic.Bridge)
	case !filtersVLANs(bridge) && nic.VLAN != 0:
		return segment{}, fmt.Errorf("bridge %s cannot provide VLAN %d; turn on its VLAN filtering", nic.Bridge, nic.VLAN)
	case !filtersVLANs(bridge) || nic.VLAN != 0:
		return segment{bridge, uint16(nic.VLAN)}, nil
	case bridge.VlanDefaultPVID == nil || *bridge.VlanDefaultPVID == 0:
		return segment{}, fmt.Errorf("bridge %s has no default VLAN; set its vlan_default_pvid, or give the interface a VLAN", nic.Bridge)
	}
	return segment{bridge, *bridge.VlanDefaultPVID}, nil
}

// checkSegment returns why frames cannot leave s, or nil.
func (v *view) checkSegment(s segment) error {
	name := s.bridge.Name
	if !isUp(s.bridge) {
		return fmt.Errorf("bridge %s is down; bring it up", name)
	}
	if v.isCutOff(s.bridge) {
		return fmt.Errorf("bridge %[1]s has no link to the LAN; check its ports and their cables, "+
			"or set metald's bridge-uplinks to %[1]s=PORT or, if it is private, to %[1]s=%[2]s", name, NoUplink)
	}
	ports := v.uplinksOf(s.bridge)
	if s.vlan == 0 || len(ports) == 0 {
		return nil
	}
	for _, link := range append(v.lanPorts(s.bridge), s.bridge) { // the host itself or a container may be the VLAN's router
		vlans, err := v.vlansOf(link)
		if err != nil {
			return err
		}
		if slices.ContainsFunc(vlans, func(i *nl.BridgeVlanInfo) bool { return i.Vid == s.vlan }) {
			return nil
		}
	}
	return fmt.Errorf("no port of bridge %[1]s carries VLAN %[2]d; run `bridge vlan add dev %[3]s vid %[2]d` now and at boot", name, s.vlan, ports[0].Attrs().Name)
}

// vlansOf returns the VLANs of a bridge or one of its ports.
func (v *view) vlansOf(link netlink.Link) ([]*nl.BridgeVlanInfo, error) {
	if v.vlans == nil {
		err := retryDump(func() error {
			vlans, err := v.BridgeVlanList()
			if err == nil {
				v.vlans = vlans
			}
			return err
		})
		if err != nil {
			return nil, fmt.Errorf("list VLANs: %w", err)
		}
	}
	return v.vlans[int32(link.Attrs().Index)], nil
}

// lanPorts returns the ports of a bridge that are not those of any daemon's VMs, oldest first.
func (v *view) lanPorts(bridge *netlink.Bridge) (ports []netlink.Link) {
	for name, link := range v.links {
		_, isTap := link.(*netlink.Tuntap)
		isVM := isTap && strings.HasPrefix(name, "fh")
		if link.Attrs().MasterIndex == bridge.Index && !isVM {
			ports = append(ports, link)
		}
	}
	slices.SortFunc(ports, func(a, b netlink.Link) int { return cmp.Compare(a.Attrs().Index, b.Attrs().Index) })
	return ports
}

// uplinksOf returns the lanPorts that the operator has named or else, so that a container does not hide the
// loss of an adapter, those of the best rank that the bridge has ever had.
func (v *view) uplinksOf(bridge *netlink.Bridge) []netlink.Link {
	return slices.DeleteFunc(v.lanPorts(bridge), func(port netlink.Link) bool {
		if named, ok := v.bridgeUplinks[bridge.Name]; ok {
			return !slices.Contains(named, port.Attrs().Name)
		}
		return rankOf(port) < v.bestPorts[bridge.Name]
	})
}

// rememberBestPorts updates and stores bestPorts. It handles a failure as rememberDefaultRoute does.
func (s *shared) rememberBestPorts() {
	v := s.view
	changed := false
	for name, link := range v.links {
		bridge, ok := link.(*netlink.Bridge)
		if !ok {
			continue
		}
		for _, port := range v.lanPorts(bridge) {
			if rank := rankOf(port); rank > v.bestPorts[name] {
				v.bestPorts[name] = rank
				changed = true
			}
		}
	}
	if maps.Equal(v.bestPorts, s.storedBestPorts) {
		return
	}
	if err := s.network.storeState(bridgesFile, v.bestPorts); err == nil {
		s.storedBestPorts = maps.Clone(v.bestPorts)
	} else if changed {
		s.network.Log.Warn("failed to store the bridges that lead to a LAN", "error", err)
	}
}

// initBridgeState adds to a new view what the kernel does not know about bridges.
func (s *shared) initBridgeState(v *view) {
	v.bridgeUplinks = s.network.BridgeUplinks
	v.bestPorts = map[string]portRank{}
	maps.Copy(v.bestPorts, s.storedBestPorts)
}

// isCutOff reports whether a bridge leads to the LAN, but none of its uplinks has a carrier. Unless the operator
// says otherwise, one that never had an uplink and has no default route is private to the host.
func (v *view) isCutOff(bridge *netlink.Bridge) bool {
	uplinks := v.uplinksOf(bridge)
	leadsToLAN := len(uplinks) > 0 || v.bestPorts[bridge.Name] > dummyPort || bridge.Index == v.default4
	if named, ok := v.bridgeUplinks[bridge.Name]; ok {
		leadsToLAN = !slices.Contains(named, NoUplink)
	}
	return leadsToLAN && !slices.ContainsFunc(uplinks, hasCarrier)
}

// isConnected is like hasCarrier, but ignores the carrier that a bridge gets from VMs.
func (v *view) isConnected(link netlink.Link) bool {
	if bridge, ok := link.(*netlink.Bridge); ok && !slices.ContainsFunc(v.lanPorts(bridge), hasCarrier) {
		return false
	}
	return hasCarrier(link)
}

func isUp(link netlink.Link) bool { return link.Attrs().Flags&net.FlagUp != 0 }

func filtersVLANs(b *netlink.Bridge) bool { return b.VlanFiltering != nil && *b.VlanFiltering }

// blockedBridges returns, by name, why f drops all IPv4 or all IPv6 connections across a bridge. It sees them only
// if the module br_netfilter is loaded, as Docker may do.
func (n *Network) blockedBridges(f *firewall) map[string]error {
	versions := map[nftables.TableFamily]string{nftables.TableFamilyIPv4: "IPv4", nftables.TableFamilyIPv6: "IPv6"}
	blocked := map[string]error{}
	for _, bridge := range n.Bridges() {
		link := [][]byte{ifname(bridge.Name)}
		for _, family := range ipFamilies {
			filtered, err := n.host.callsFirewall(bridge.Name, family)
			if err != nil && !isNotExist(err) {
				f.err = errors.Join(f.err, err)
			}
			if !filtered {
				continue
			}
			if chain := f.pathBlocker(family, link, link); chain != nil {
				blocked[bridge.Name] = fmt.Errorf("chain %[1]s in the host's firewall drops bridged %[2]s traffic; accept packets from %[3]s to %[3]s there",
					chain, versions[family], bridge.Name)
				break
			}
		}
	}
	return blocked
}

// callsFirewall reports whether br_netfilter is on for a family, either for all bridges or for the named one.
func (n *namespace) callsFirewall(bridge string, family nftables.TableFamily) (bool, error) {
	var forAll int
	err := n.do(func() (err error) {
		forAll, err = readIntSysctl("bridge/bridge-nf-call-" + familyNames[family] + "tables")
		return err
	})
	if err != nil || forAll != 0 {
		return forAll != 0, err
	}
	option := uint16(unix.IFLA_BR_NF_CALL_IPTABLES)
	if family == nftables.TableFamilyIPv6 {
		option = unix.IFLA_BR_NF_CALL_IP6TABLES
	}
	forBridge, err := n.linkInfo(bridge, unix.IFLA_INFO_DATA, option)
	return forBridge != 0, err
}

func (h *firewallHealth) bridgeFault(name string) error {
	if blocked := h.bridges.Load(); blocked != nil {
		return (*blocked)[name]
	}
	return nil
}
