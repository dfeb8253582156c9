package linux

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/vishvananda/netlink"

	"freehold.dev/freehold/internal/metal/network"
)

// Probing follows RFC 5227, but with shorter intervals: its seven seconds would delay every start of a
// VM, and a machine on a wired LAN replies within milliseconds.
const (
	probeCount    = 3
	probeInterval = 100 * time.Millisecond
)

const ownerHost = "the host itself"

// probePlan is what the host knows about an address before it asks the LAN.
type probePlan struct {
	// owner is set if the host's own configuration shows that the address is taken.
	owner string
	lan
}

// lan describes how the host is connected to the LAN.
type lan struct {
	uplinks []probeLink
	// ownMACs has the hardware addresses of all of the host's links.
	ownMACs map[string]bool
}

type probeLink struct {
	netlink.Link
	addresses []netip.Prefix
}

// checkUnclaimed returns a [*network.ConflictError] if something else on the LAN has the VM's public
// address. It does nothing if the slot already has the address or is isolated.
func (n *Network) checkUnclaimed(ctx context.Context, want network.Attachment) error {
	a := want.Spec.PublicIPv4
	if !want.Probe || !a.IsValid() || n.Isolated(want.Slot) {
		return nil
	}
	// Check before anything changes, so that a running guest keeps its former address.
	if want.Epoch > 0 {
		if err := n.shared.checkRoomOnUplinks(); err != nil {
			return err
		}
	}
	return n.probeAddress(ctx, a, newEpochTag(want.ID, want.Epoch))
}

// ProbeAddress returns a [*network.ConflictError] if something other than a VM on this host has the IPv4
// address a, and [network.ErrUplinkDown] if it cannot tell. It changes nothing.
func (n *Network) ProbeAddress(ctx context.Context, a netip.Addr) error {
	return n.probeAddress(ctx, a, epochTag{})
}

func (n *Network) probeAddress(ctx context.Context, a netip.Addr, tag epochTag) error {
	plan, err := n.shared.planProbe(a)
	if err != nil {
		return err
	}
	owner := plan.owner
	for _, link := range plan.uplinks {
		if owner != "" {
			break
		}
		if owner, err = n.probe(ctx, link, a, tag, plan.ownMACs); err != nil {
			return fmt.Errorf("probe for %s on %s: %w", a, link.Attrs().Name, err)
		}
	}
	if owner != "" {
		return &network.ConflictError{Address: a, Owner: owner}
	}
	return nil
}

// planProbe returns an empty plan if a VM on this host has a. Unless that is the VM that wants it,
// Ensure reports [network.ErrAddressInUse].
func (s *shared) planProbe(a netip.Addr) (plan probePlan, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.refresh(); err != nil {
		return plan, err
	}
	if s.holds(a) {
		return plan, nil
	}
	for e := range s.view.state {
		switch {
		case e.kind == address && e.addr == a:
			return probePlan{owner: ownerHost}, nil
		case e.kind == route && e.foreign && e.via == a:
			plan.owner = "a gateway of the host"
		}
	}
	if plan.owner == "" && s.findDownUplink() != nil {
		return plan, network.ErrUplinkDown // nothing could answer, so silence would prove nothing
	}
	plan.lan = s.inspectLAN()
	return plan, nil
}

// holds reports whether a VM on this host has a. The caller holds s.mu.
func (s *shared) holds(a netip.Addr) bool {
	for veth, public := range s.public {
		if public == a && s.view.index(veth) != 0 {
			return true
		}
	}
	return false
}

func (s *shared) inspectLAN() lan {
	addresses := map[int][]netip.Prefix{}
	for e := range s.view.state {
		if e.kind == address {
			addresses[e.link] = append(addresses[e.link], netip.PrefixFrom(e.addr, e.bits))
		}
	}
	l := lan{ownMACs: map[string]bool{}}
	for name, link := range s.view.links {
		attrs := link.Attrs()
		l.ownMACs[attrs.HardwareAddr.String()] = true
		usesARP := attrs.EncapType == "ether" && len(attrs.HardwareAddr) == 6
		if usesARP && slices.Contains(s.info.uplinks, name) {
			l.uplinks = append(l.uplinks, probeLink{link, addresses[attrs.Index]})
		}
	}
	return l
}

// probe describes another machine on link that uses a or is probing for it. It returns "" if there is none.
func (n *Network) probe(ctx context.Context, link probeLink, a netip.Addr, tag epochTag, ownMACs map[string]bool) (owner string, err error) {
	socket, err := n.host.openARP(link)
	if err != nil {
		return "", err
	}
	defer socket.close()
	for range probeCount {
		if err := socket.ask(a, tag); err != nil {
			return "", err
		}
		err = socket.listen(probeInterval, func(p arpPacket) bool {
			probing := p.sender.IsUnspecified() && p.target == a
			if (p.sender == a || probing) && !ownMACs[p.mac] {
				owner = p.owner()
			}
			return owner == ""
		})
		if owner != "" || err != nil {
			return owner, err
		}
		if err := ctx.Err(); err != nil {
			return "", err
		}
	}
	return "", nil
}
