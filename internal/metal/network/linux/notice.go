package linux

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// A notice is a broadcast with the MAC address and the tag of a bridged NIC whose VM has failed over, on the NIC's
// segment. Its source is the host's own MAC address, so it never tells a switch where a VM is.

const (
	noticeInterval = 10 * time.Second
	// noticeEtherType is reserved for experiments and local use by IEEE 802.
	noticeEtherType = 0x88b5
)

// notice is one frame to send.
type notice struct {
	link      netlink.Link
	etherType uint16
	payload   []byte
}

// sendNotices sends the notices that are due. It uses the cached state, which repairDrift keeps current.
func (s *shared) sendNotices() (err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, claim := range s.epochs.claims {
		needsNotices := claim.isBridged() && claim.Tag.hasFailedOver()
		if needsNotices && time.Since(s.epochs.notifiedAt[claim]) >= noticeInterval {
			err = errors.Join(err, s.notify(claim))
		}
	}
	return err
}

// notify sends the notices for a claim. The claim stays due until one of them has been sent.
func (s *shared) notify(claim epochClaim) error {
	notices, err := s.planNotices(claim)
	for _, n := range notices {
		sendErr := s.network.host.broadcast(n.link, n.etherType, n.payload)
		if sendErr != nil {
			err = errors.Join(err, fmt.Errorf("send the epoch of %s on %s: %w", claim.Link, n.link.Attrs().Name, sendErr))
			continue
		}
		s.epochs.notifiedAt[claim] = time.Now()
	}
	return err
}

// planNotices returns the frames to send for a claim. They bypass the bridge, which sends the host's frames only to the
// VLANs that the host is a member of.
func (s *shared) planNotices(claim epochClaim) (all []notice, _ error) {
	v := s.view
	port, ok := v.links[claim.Link]
	if !ok {
		return nil, nil
	}
	bridge, connected := v.links[v.name(port.Attrs().MasterIndex)].(*netlink.Bridge)
	if !connected {
		return nil, nil
	}
	for _, uplink := range v.uplinksOf(bridge) {
		state, err := s.network.host.linkInfo(uplink.Attrs().Name, unix.IFLA_INFO_SLAVE_DATA, unix.IFLA_BRPORT_STATE)
		if err != nil {
			return all, fmt.Errorf("read the state of bridge port %s: %w", uplink.Attrs().Name, err)
		}
		n := notice{uplink, noticeEtherType, slices.Concat(claim.MAC[:], claim.Tag[:])}
		carried := true
		if filtersVLANs(bridge) {
			portVLANs, portErr := v.vlansOf(port)
			uplinkVLANs, uplinkErr := v.vlansOf(uplink)
			if err := errors.Join(portErr, uplinkErr); err != nil {
				return all, err
			}
			n, carried = n.inVLAN(portVLANs, uplinkVLANs)
		}
		if carried && state == portForwarding {
			all = append(all, n)
		}
	}
	return all, nil
}

// inVLAN returns n as a bridge would forward it between two ports with the given VLANs, or false if it would not.
func (n notice) inVLAN(in, out []*nl.BridgeVlanInfo) (notice, bool) {
	native := slices.IndexFunc(in, (*nl.BridgeVlanInfo).PortVID)
	if native < 0 {
		return n, false
	}
	vlan := in[native].Vid
	member := slices.IndexFunc(out, func(i *nl.BridgeVlanInfo) bool { return i.Vid == vlan })
	if member < 0 {
		return n, false
	}
	if out[member].EngressUntag() {
		return n, true
	}
	tag := binary.BigEndian.AppendUint16(nil, vlan)
	tag = binary.BigEndian.AppendUint16(tag, n.etherType)
	return notice{n.link, unix.ETH_P_8021Q, slices.Concat(tag, n.payload)}, true
}
