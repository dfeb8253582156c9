package linux

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"slices"

	"github.com/cilium/ebpf/asm"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
)

// A port is the tap device of a bridged NIC. It is in the host's namespace, and is up only while it
// belongs to the right segment.

// portMAC is the highest unicast address, because a bridge takes the lowest address of its ports.
var portMAC = net.HardwareAddr{0xfe, 0xff, 0xff, 0xff, 0xff, 0xff}

// The base is far from the usual handles of qdiscs. The shift clears the bits that select a band or a queue.
const portPriorityBase, portPriorityShift = 0x66680000, 4

// portPriority returns the priority of frames from the port with an interface index. It identifies the port to the
// host's table, which sees only the bridge. A mark would affect routing, and other firewalls overwrite it.
func portPriority(index int) uint32 { return portPriorityBase + uint32(index)<<portPriorityShift }

// portStatus is the result of configuring a VM's ports.
type portStatus struct {
	nics []metalv1.BridgedNIC
	// fault is why one of them does not reach its LAN.
	fault error
}

func (a *attachment) portStatus() portStatus { return *cmp.Or(a.ports.Load(), &portStatus{}) }

// ensurePorts creates the VM's ports, connects them and deletes its others. A port that it cannot connect is
// only a fault, so that the VM can still start, change and move away.
func (s *shared) ensurePorts(want network.Attachment) (*portStatus, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.deletePorts(want.Slot, want.Bridged); err != nil {
		return nil, err
	}
	status := &portStatus{nics: want.Bridged}
	for _, nic := range want.Bridged {
		port, err := s.ensurePort(s.network.port(want.Slot, nic.Index), want.UID)
		if err != nil {
			s.invalidate()
			return nil, err
		}
		if s.network.Isolated(want.Slot) {
			if err := s.disconnectPort(port); err != nil {
				return nil, err
			}
			continue
		}
		status.fault = cmp.Or(status.fault, s.connectPort(port, nic))
	}
	return status, nil
}

// connectedPorts returns the Bridges and Ports of hostRules.
func (s *shared) connectedPorts() (bridges []string, slots map[int]int) {
	slots = map[int]int{}
	for name, link := range s.view.links {
		if slot, ok := s.network.portSlot(name); ok && link.Attrs().MasterIndex != 0 {
			slots[link.Attrs().Index] = slot
			bridges = append(bridges, s.view.name(link.Attrs().MasterIndex))
		}
	}
	slices.Sort(bridges)
	return slices.Compact(bridges), slots
}

// deletePorts deletes the slot's ports, except those of keep.
func (s *shared) deletePorts(slot int, keep []metalv1.BridgedNIC) error {
	for index := range metalv1.MaxBridgedNICs {
		if slices.ContainsFunc(keep, func(nic metalv1.BridgedNIC) bool { return nic.Index == index }) {
			continue
		}
		if err := s.view.deleteLink(s.network.port(slot, index)); err != nil {
			return err
		}
	}
	return nil
}

// ensurePort creates a port and its filters.
func (s *shared) ensurePort(name string, uid int) (netlink.Link, error) {
	if err := s.refresh(); err != nil {
		return nil, err
	}
	v := s.view
	if err := v.ensureTap(name, uid); err != nil {
		return nil, err
	}
	port, ok := v.links[name]
	if !ok {
		return nil, fmt.Errorf("link %s not found", name)
	}
	if !slices.Equal(port.Attrs().HardwareAddr, portMAC) {
		s.invalidate()
		if err := v.LinkSetHardwareAddr(port, portMAC); err != nil {
			return nil, fmt.Errorf("set MAC address of %s: %w", name, err)
		}
	}
	// If the bridge is deleted, the guest's packets go to the host's IP stack, which must discard them.
	err := v.ns.do(func() error {
		return ensureSysctls(sysctl{"ipv6/conf/" + name + "/disable_ipv6", "1"}, sysctl{"ipv4/conf/" + name + "/rp_filter", "1"})
	})
	if err != nil {
		return nil, err
	}
	if s.portFilters == nil {
		if s.portFilters, err = loadPortFilters(); err != nil {
			return nil, err
		}
	}
	if err := s.portFilters.ensureFilters(v, port); err != nil {
		return nil, err
	}
	return port, s.epochs.filters.port.ensureFiltersAs(s.epochs.filters.id, v, port)
}

// connectPort makes port a member of nic's segment, and returns why it does not reach the LAN.
func (s *shared) connectPort(port netlink.Link, nic metalv1.BridgedNIC) error {
	v := s.view
	segment, err := v.segmentOf(nic)
	if err != nil {
		return errors.Join(err, s.disconnectPort(port))
	}
	mtu := v.portMTU(segment.bridge)
	member, err := v.isMember(port, segment)
	if err != nil {
		return err
	}
	if !member {
		if err := s.join(port, segment, mtu); err != nil {
			return fmt.Errorf("add %s to bridge %s: %w", port.Attrs().Name, nic.Bridge, err)
		}
	}
	if !isUp(port) || port.Attrs().MTU != mtu {
		s.invalidate()
		if err := v.ensureUp(port.Attrs().Name, mtu); err != nil {
			return err
		}
	}
	return v.checkSegment(segment)
}

// disconnectPort takes a port down and out of its bridge.
func (s *shared) disconnectPort(port netlink.Link) error {
	if !isUp(port) && port.Attrs().MasterIndex == 0 {
		return nil
	}
	s.invalidate()
	if err := errors.Join(s.view.LinkSetDown(port), s.view.LinkSetNoMaster(port)); err != nil {
		return fmt.Errorf("disconnect %s: %w", port.Attrs().Name, err)
	}
	port.Attrs().Flags &^= net.FlagUp
	return nil
}

// portMTU returns an MTU that neither lowers the bridge's nor keeps it from following its other ports.
func (v *view) portMTU(bridge *netlink.Bridge) int {
	const maxTapMTU = 65521
	mtu := bridge.MTU
	for _, port := range v.lanPorts(bridge) {
		mtu = max(mtu, port.Attrs().MTU)
	}
	return min(mtu, maxTapMTU)
}

// isMember reports whether port is an untagged member of s and of no other segment.
func (v *view) isMember(port netlink.Link, s segment) (bool, error) {
	inBridge := port.Attrs().MasterIndex == s.bridge.Index
	if !inBridge || s.vlan == 0 {
		return inBridge, nil
	}
	vlans, err := v.vlansOf(port)
	if err != nil || len(vlans) != 1 {
		return false, err
	}
	return vlans[0].Vid == s.vlan && vlans[0].PortVID() && vlans[0].EngressUntag(), nil
}

// join adds port to a segment. The port is down meanwhile, because it begins in the bridge's default VLAN.
func (s *shared) join(port netlink.Link, to segment, mtu int) error {
	s.invalidate()
	v := s.view
	if err := s.disconnectPort(port); err != nil {
		return err
	}
	if err := v.LinkSetMTU(port, mtu); err != nil {
		return fmt.Errorf("set MTU: %w", err)
	}
	if err := v.LinkSetMaster(port, to.bridge); err != nil || to.vlan == 0 {
		return err
	}
	const pvid, untagged, self, master = true, true, false, true
	if initial := to.bridge.VlanDefaultPVID; initial != nil && *initial != 0 {
		if err := v.BridgeVlanDel(port, *initial, pvid, untagged, self, master); err != nil {
			return fmt.Errorf("leave VLAN %d: %w", *initial, err)
		}
	}
	if err := v.BridgeVlanAdd(port, to.vlan, pvid, untagged, self, master); err != nil {
		return fmt.Errorf("join VLAN %d: %w", to.vlan, err)
	}
	return nil
}

// loadPortFilters returns filters that drop two kinds of frames in both directions. With VLAN tags, a guest could
// reach other VLANs of a trunk. With spanning tree BPDUs, it could make a switch shut down the host's port.
// They also set portPriority.
func loadPortFilters() (tcFilters, error) {
	const etherTypeOffset = 12
	dropDestination := func(high, low int32) asm.Instructions {
		return asm.Instructions{
			asm.LoadAbs(0, asm.Word),
			asm.Mov.Reg(asm.R7, asm.R0),
			asm.Xor.Imm(asm.R7, high),
			asm.LoadAbs(4, asm.Half),
			asm.Xor.Imm(asm.R0, low),
			asm.Or.Reg(asm.R0, asm.R7),
			asm.JEq.Imm(asm.R0, 0, "drop"),
		}
	}
	code := slices.Concat(
		asm.Instructions{
			asm.Mov.Reg(asm.R6, asm.R1), // where LoadAbs expects the packet
			asm.LoadMem(asm.R0, asm.R6, skbVLANPresent, asm.Word),
			asm.JNE.Imm(asm.R0, 0, "drop"),
			asm.LoadAbs(etherTypeOffset, asm.Half),
			asm.JEq.Imm(asm.R0, unix.ETH_P_8021Q, "drop"),
			asm.JEq.Imm(asm.R0, unix.ETH_P_8021AD, "drop"),
		},
		dropDestination(0x0180c200, 0x0000), // IEEE 802.1D
		dropDestination(0x01000ccc, 0xcccd), // Cisco PVST+
		asm.Instructions{
			asm.Mov.Imm(asm.R0, int32(netlink.TC_ACT_UNSPEC)),
			asm.Return(),
			asm.Mov.Imm(asm.R0, int32(netlink.TC_ACT_SHOT)).WithSymbol("drop"),
			asm.Return(),
		})
	setPriority := asm.Instructions{
		asm.LoadMem(asm.R0, asm.R1, skbIngressIfindex, asm.Word),
		asm.LSh.Imm(asm.R0, portPriorityShift),
		asm.Add.Imm(asm.R0, portPriorityBase),
		asm.StoreMem(asm.R1, skbPriority, asm.R0, asm.Word),
	}
	return loadFilters(map[uint32]asm.Instructions{netlink.HANDLE_MIN_INGRESS: slices.Concat(setPriority, code), netlink.HANDLE_MIN_EGRESS: code})
}
