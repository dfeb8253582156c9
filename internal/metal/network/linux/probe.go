package linux

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/metal/network"
)

// Probing follows RFC 5227, but with shorter intervals: its seven seconds would delay every start of a
// VM, and a machine on a wired LAN replies within milliseconds.
const (
	probeCount    = 3
	probeInterval = 100 * time.Millisecond
)

// probePlan is what the host knows about an address before it asks the LAN.
type probePlan struct {
	// owner is set if the host's own configuration shows that the address is taken.
	owner   string
	uplinks []probeLink
	// ownMACs are the hardware addresses of all of the host's links.
	ownMACs []string
}

type probeLink struct {
	netlink.Link
	// sender is the link's own address in the subnet of the probed one, if it has such an address.
	sender netip.Addr
}

// checkUnclaimed returns a [*network.ConflictError] if something else on the LAN has the VM's public
// address. It does nothing if the slot already has the address.
func (n *Network) checkUnclaimed(ctx context.Context, want network.Attachment) error {
	a := want.Spec.PublicIPv4
	if !want.Probe || !a.IsValid() {
		return nil
	}
	plan, err := n.shared.planProbe(a)
	if err != nil {
		return err
	}
	owner := plan.owner
	for _, link := range plan.uplinks {
		if owner != "" {
			break
		}
		if owner, err = n.probe(ctx, link, a, plan.ownMACs); err != nil {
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
	for veth, public := range s.public {
		if public == a && s.view.index(veth) != 0 {
			return plan, nil
		}
	}
	senders := map[int]netip.Addr{}
	for e := range s.view.state {
		switch {
		case e.kind == address && e.addr == a:
			return probePlan{owner: "the host itself"}, nil
		case e.kind == route && e.foreign && e.via == a:
			plan.owner = "a gateway of the host"
		case e.kind == address && netip.PrefixFrom(e.addr, e.bits).Contains(a):
			senders[e.link] = e.addr
		}
	}
	if plan.owner == "" && s.findDownUplink() != nil {
		return plan, network.ErrUplinkDown // nothing could answer, so silence would prove nothing
	}
	for name, link := range s.view.links {
		attrs := link.Attrs()
		plan.ownMACs = append(plan.ownMACs, attrs.HardwareAddr.String())
		usesARP := attrs.EncapType == "ether" && len(attrs.HardwareAddr) == 6
		if usesARP && slices.Contains(s.info.uplinks, name) {
			plan.uplinks = append(plan.uplinks, probeLink{link, senders[attrs.Index]})
		}
	}
	return plan, nil
}

// probe returns a description of what answers for a on link, or "" if nothing does.
func (n *Network) probe(ctx context.Context, link probeLink, a netip.Addr, ownMACs []string) (owner string, err error) {
	index, mac := link.Attrs().Index, link.Attrs().HardwareAddr
	var fd int
	err = n.host.do(func() (err error) {
		fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
		return err
	})
	if err != nil {
		return "", fmt.Errorf("open a packet socket: %w", err)
	}
	socket := os.NewFile(uintptr(fd), "arp")
	defer func() { _ = socket.Close() }()
	broadcast := &unix.SockaddrLinklayer{
		Protocol: bigEndian(unix.ETH_P_ARP), Ifindex: index, Halen: 6, Addr: [8]byte{0xff, 0xff, 0xff, 0xff, 0xff, 0xff},
	}
	if err := unix.Bind(fd, broadcast); err != nil {
		return "", fmt.Errorf("bind the packet socket: %w", err)
	}
	requests := [][]byte{arpRequest(mac, netip.IPv4Unspecified(), a)}
	if link.sender.IsValid() {
		// Linux answers a probe only for its own addresses, so a VM on another host needs an ordinary request.
		requests = append(requests, arpRequest(mac, link.sender, a))
	}
	for range probeCount {
		for _, request := range requests {
			if err := unix.Sendto(fd, request, 0, broadcast); err != nil {
				return "", fmt.Errorf("send an ARP request: %w", err)
			}
		}
		owner, err = awaitRival(socket, a, ownMACs)
		if owner != "" || err != nil {
			return owner, err
		}
		if err := ctx.Err(); err != nil {
			return "", err
		}
	}
	return "", nil
}

// awaitRival listens for probeInterval, and describes the first other machine that uses a.
func awaitRival(socket *os.File, a netip.Addr, ownMACs []string) (string, error) {
	if err := socket.SetReadDeadline(time.Now().Add(probeInterval)); err != nil {
		return "", fmt.Errorf("set read deadline: %w", err)
	}
	packet := make([]byte, arpBytes)
	for {
		n, err := socket.Read(packet)
		if errors.Is(err, os.ErrDeadlineExceeded) {
			return "", nil
		}
		if err != nil {
			return "", fmt.Errorf("receive ARP packets: %w", err)
		}
		if mac := claimant(packet[:n], a); mac != nil && !slices.Contains(ownMACs, mac.String()) {
			return "the machine with the MAC address " + mac.String(), nil
		}
	}
}

const arpBytes = 28

// arpHeader is the hardware type Ethernet, the protocol IPv4 and their address lengths.
var arpHeader = []byte{0, 1, 8, 0, 6, 4}

func arpRequest(mac net.HardwareAddr, sender, target netip.Addr) []byte {
	operation, targetMAC := []byte{0, 1}, make([]byte, 6)
	return slices.Concat(arpHeader, operation, mac, sender.AsSlice(), targetMAC, target.AsSlice())
}

// claimant returns the sender of an ARP packet if it uses a or is probing for it, and otherwise nil.
func claimant(packet []byte, a netip.Addr) net.HardwareAddr {
	if len(packet) < arpBytes || !bytes.HasPrefix(packet, arpHeader) {
		return nil
	}
	sender, target := netip.AddrFrom4([4]byte(packet[14:18])), netip.AddrFrom4([4]byte(packet[24:28]))
	if sender == a || (sender.IsUnspecified() && target == a) {
		return packet[8:14]
	}
	return nil
}
