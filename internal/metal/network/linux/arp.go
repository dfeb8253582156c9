package linux

import (
	"bytes"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"time"

	"golang.org/x/sys/unix"
)

// arpSocket sends and receives ARP packets on a link.
type arpSocket struct {
	link      probeLink
	file      *os.File
	broadcast *unix.SockaddrLinklayer
}

// openARP returns a socket, which the caller must close.
func (n *namespace) openARP(link probeLink) (*arpSocket, error) {
	s := &arpSocket{link: link}
	var fd int
	err := n.do(func() (err error) {
		fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("open a packet socket: %w", err)
	}
	s.file = os.NewFile(uintptr(fd), "arp")
	s.broadcast = &unix.SockaddrLinklayer{
		Protocol: bigEndian(unix.ETH_P_ARP), Ifindex: link.Attrs().Index, Halen: 6, Addr: [8]byte{0xff, 0xff, 0xff, 0xff, 0xff, 0xff},
	}
	if err := unix.Bind(fd, s.broadcast); err != nil {
		s.close()
		return nil, fmt.Errorf("bind the packet socket: %w", err)
	}
	return s, nil
}

func (s *arpSocket) close() { _ = s.file.Close() }

// ask asks the LAN who has a. It does not block.
func (s *arpSocket) ask(a netip.Addr, tag epochTag) error {
	senders := []netip.Addr{netip.IPv4Unspecified()}
	i := slices.IndexFunc(s.link.addresses, func(p netip.Prefix) bool { return p.Contains(a) })
	if i >= 0 {
		// Linux answers a probe only for its own addresses, so a VM on another host needs an ordinary request.
		senders = append(senders, s.link.addresses[i].Addr())
	}
	for _, sender := range senders {
		if err := s.send(sender, a, tag); err != nil {
			return err
		}
	}
	return nil
}

// send broadcasts one request. The socket may be closed concurrently.
func (s *arpSocket) send(sender, target netip.Addr, tag epochTag) error {
	raw, err := s.file.SyscallConn()
	if err != nil {
		return fmt.Errorf("access the packet socket: %w", err)
	}
	closed := raw.Control(func(fd uintptr) {
		err = unix.Sendto(int(fd), arpRequest(s.link.Attrs().HardwareAddr, sender, target, tag), 0, s.broadcast)
	})
	if err := errors.Join(closed, err); err != nil {
		return fmt.Errorf("send an ARP request: %w", err)
	}
	return nil
}

// listen passes each packet to handle, until d has passed or handle returns false.
func (s *arpSocket) listen(d time.Duration, handle func(arpPacket) bool) error {
	if err := s.file.SetReadDeadline(time.Now().Add(d)); err != nil {
		return fmt.Errorf("set read deadline: %w", err)
	}
	data := make([]byte, arpBytes)
	for {
		n, err := s.file.Read(data)
		if errors.Is(err, os.ErrDeadlineExceeded) {
			return nil
		}
		if err != nil {
			return fmt.Errorf("receive ARP packets: %w", err)
		}
		p, ok := parseARP(data[:n])
		if ok && !handle(p) {
			return nil
		}
	}
}

const arpBytes = 28

// arpHeader is the hardware type Ethernet, the protocol IPv4 and their address lengths.
var arpHeader = []byte{0, 1, 8, 0, 6, 4}

// arpRequest returns a request that has tag as its target hardware address, which other receivers ignore.
func arpRequest(mac net.HardwareAddr, sender, target netip.Addr, tag epochTag) []byte {
	operation := []byte{0, 1}
	return slices.Concat(arpHeader, operation, mac, sender.AsSlice(), tag[:], target.AsSlice())
}

type arpPacket struct {
	isReply bool
	// mac is the sender's hardware address.
	mac            string
	sender, target netip.Addr
}

func parseARP(data []byte) (p arpPacket, ok bool) {
	if len(data) < arpBytes || !bytes.HasPrefix(data, arpHeader) {
		return p, false
	}
	return arpPacket{
		isReply: data[7] == 2,
		mac:     net.HardwareAddr(data[8:14]).String(),
		sender:  netip.AddrFrom4([4]byte(data[14:18])),
		target:  netip.AddrFrom4([4]byte(data[24:28])),
	}, true
}

// owner describes the sender for a conflict.
func (p arpPacket) owner() string { return "the machine with the MAC address " + p.mac }
