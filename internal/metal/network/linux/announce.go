package linux

import (
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// announce sends a gratuitous ARP request for a.
func (n *namespace) announce(link netlink.Link, a netip.Addr) error {
	mac := link.Attrs().HardwareAddr
	if len(mac) != 6 || link.Attrs().EncapType != "ether" {
		return nil
	}
	if err := n.broadcast(link, unix.ETH_P_ARP, arpRequest(mac, a, a, epochTag{})); err != nil {
		return fmt.Errorf("announce %s: %w", a, err)
	}
	return nil
}

// broadcast sends one frame from the link's own MAC address.
func (n *namespace) broadcast(link netlink.Link, etherType uint16, payload []byte) error {
	var fd int
	err := n.do(func() (err error) {
		fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
		return err
	})
	if err != nil {
		return fmt.Errorf("open a packet socket: %w", err)
	}
	defer n.closeLater(func() error { return unix.Close(fd) })
	to := &unix.SockaddrLinklayer{Protocol: bigEndian(etherType), Ifindex: link.Attrs().Index, Halen: 6}
	copy(to.Addr[:], net.HardwareAddr{0xff, 0xff, 0xff, 0xff, 0xff, 0xff})
	return unix.Sendto(fd, payload, 0, to)
}

func bigEndian(n uint16) uint16 {
	return binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, n))
}
