package linux

import (
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/insomniacslk/dhcp/dhcpv4"
	"github.com/insomniacslk/dhcp/rfc1035label"

	"freehold.dev/freehold/internal/metal/network"
)

// leaseTime is long so that a guest keeps its address while metald is down.
const leaseTime = 7 * 24 * time.Hour

// serveDHCP serves the guest's fixed private address.
func (s *services) serveDHCP(c net.PacketConn) error {
	buf := make([]byte, 1500)
	for {
		n, _, err := c.ReadFrom(buf)
		if err != nil {
			return fmt.Errorf("receive DHCP request: %w", err)
		}
		req, err := dhcpv4.FromBytes(buf[:n])
		if err != nil || req.OpCode != dhcpv4.OpcodeBootRequest || req.ClientHWAddr.String() != s.mac {
			continue
		}
		reply, err := s.current.Load().dhcpReply(req)
		if err != nil || reply == nil {
			continue
		}
		// Unicast reaches an unconfigured client because it has a permanent neighbor entry.
		to := &net.UDPAddr{IP: guest4.AsSlice(), Port: dhcpv4.ClientPort}
		if req.IsBroadcast() || reply.MessageType() == dhcpv4.MessageTypeNak {
			to.IP = net.IPv4bcast
		}
		if _, err := c.WriteTo(reply.ToBytes(), to); errors.Is(err, net.ErrClosed) {
			return err
		}
	}
}

// dhcpReply returns the reply to req, or nil if req should be ignored.
func (c *serviceConfig) dhcpReply(req *dhcpv4.DHCPv4) (*dhcpv4.DHCPv4, error) {
	kind := dhcpv4.MessageTypeAck
	gateway := net.IP(gateway4.AsSlice())
	switch req.MessageType() {
	case dhcpv4.MessageTypeDiscover:
		kind = dhcpv4.MessageTypeOffer
	case dhcpv4.MessageTypeRequest:
		if server := req.ServerIdentifier(); server != nil && !server.Equal(gateway) {
			return nil, nil
		}
		requested := req.RequestedIPAddress()
		if requested == nil || requested.IsUnspecified() {
			requested = req.ClientIPAddr
		}
		if !requested.Equal(guest4.AsSlice()) {
			return dhcpv4.NewReplyFromRequest(req, dhcpv4.WithMessageType(dhcpv4.MessageTypeNak), dhcpv4.WithOption(dhcpv4.OptServerIdentifier(gateway)))
		}
	case dhcpv4.MessageTypeInform:
	default:
		return nil, nil
	}
	private := network.PrivateIPv4
	options := []dhcpv4.Option{
		dhcpv4.OptServerIdentifier(gateway),
		dhcpv4.OptSubnetMask(net.CIDRMask(private.Bits(), 32)),
		dhcpv4.OptRouter(gateway),
		dhcpv4.OptGeneric(dhcpv4.OptionInterfaceMTU, []byte{byte(c.guest.MTU >> 8), byte(c.guest.MTU)}),
		// Clients that support this option ignore the router option (RFC 3442).
		dhcpv4.OptClasslessStaticRoute(
			&dhcpv4.Route{Dest: &net.IPNet{IP: network.MetadataIPv4.AsSlice(), Mask: net.CIDRMask(32, 32)}, Router: gateway},
			&dhcpv4.Route{Dest: &net.IPNet{IP: net.IPv4zero.To4(), Mask: net.CIDRMask(0, 32)}, Router: gateway}),
	}
	for _, a := range c.guest.DNS {
		if a.Is4() {
			options = append(options, dhcpv4.OptDNS(a.AsSlice()))
		}
	}
	if search := c.guest.Search; len(search) > 0 {
		// Some clients know only the first of these options.
		options = append(options, dhcpv4.OptDomainName(search[0]), dhcpv4.OptDomainSearch(&rfc1035label.Labels{Labels: search}))
	}
	reply, err := dhcpv4.NewReplyFromRequest(req, dhcpv4.WithMessageType(kind))
	if err != nil {
		return nil, fmt.Errorf("build DHCP reply: %w", err)
	}
	if req.MessageType() != dhcpv4.MessageTypeInform {
		reply.YourIPAddr = guest4.AsSlice()
		reply.UpdateOption(dhcpv4.OptIPAddressLeaseTime(leaseTime))
	}
	for _, o := range options {
		reply.UpdateOption(o)
	}
	return reply, nil
}
