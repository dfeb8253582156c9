package linux

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"github.com/vishvananda/netns"
	"golang.org/x/sys/unix"
)

// flow is a conntrack entry. It exists because netlink.ConntrackFlow lacks the entry's status.
type flow struct {
	// source and destination are those of the first packet, before NAT.
	source, destination netip.Addr
	timeoutSeconds      uint32
	mark                uint32
	// message is the kernel's description of the entry, which also serves to delete it.
	message []byte
}

// eachAssuredFlow calls visit for each entry that the kernel does not evict to make room for a new one.
func (n *namespace) eachAssuredFlow(visit func(flow)) error {
	request := nl.NewNetlinkRequest(netlink.ConntrackTable<<8|nl.IPCTNL_MSG_CT_GET, unix.NLM_F_DUMP)
	request.AddData(&nl.Nfgenmsg{NfgenFamily: unix.AF_UNSPEC, Version: nl.NFNETLINK_V0})
	err := n.do(func() error {
		return request.ExecuteIter(unix.NETLINK_NETFILTER, 0, func(message []byte) bool {
			attributes := message[nl.SizeofNfgenmsg:]
			if uint32Attribute(attributes, nl.CTA_STATUS)&ipsAssured == 0 {
				return true
			}
			ips := findAttribute(findAttribute(attributes, nl.CTA_TUPLE_ORIG), nl.CTA_TUPLE_IP)
			visit(flow{
				source:         addrOf(findAttribute(ips, nl.CTA_IP_V4_SRC, nl.CTA_IP_V6_SRC)),
				destination:    addrOf(findAttribute(ips, nl.CTA_IP_V4_DST, nl.CTA_IP_V6_DST)),
				timeoutSeconds: uint32Attribute(attributes, nl.CTA_TIMEOUT),
				mark:           uint32Attribute(attributes, nl.CTA_MARK),
				message:        message,
			})
			return true
		})
	})
	if err != nil && !errors.Is(err, nl.ErrDumpInterrupted) {
		return fmt.Errorf("list conntrack entries: %w", err)
	}
	return nil
}

// deleteFlows deletes the assured entries that match, except for the keep that would expire last.
func (n *namespace) deleteFlows(keep int, match func(flow) bool) error {
	var flows []flow
	err := n.eachAssuredFlow(func(f flow) {
		if match(f) {
			f.message = slices.Clone(f.message) // do not retain the whole receive buffer
			flows = append(flows, f)
		}
	})
	if err != nil || len(flows) <= keep {
		return err
	}
	slices.SortFunc(flows, func(a, b flow) int { return cmp.Compare(b.timeoutSeconds, a.timeoutSeconds) })
	socket, err := nl.GetNetlinkSocketAt(netns.NsHandle(n.fd), netns.None(), unix.NETLINK_NETFILTER)
	if err != nil {
		return fmt.Errorf("open netlink: %w", err)
	}
	defer socket.Close()
	sockets := map[int]*nl.SocketHandle{unix.NETLINK_NETFILTER: {Socket: socket}}
	for _, f := range flows[keep:] {
		request := nl.NewNetlinkRequest(netlink.ConntrackTable<<8|nl.IPCTNL_MSG_CT_DELETE, unix.NLM_F_ACK)
		request.Sockets = sockets
		request.AddRawData(f.message)
		if _, err := request.Execute(unix.NETLINK_NETFILTER, 0); err != nil && !errors.Is(err, unix.ENOENT) {
			return fmt.Errorf("delete conntrack entry from %s to %s: %w", f.source, f.destination, err)
		}
	}
	return nil
}

// findAttribute returns the value of the first netlink attribute that has one of the types, or nil.
// Unlike the libraries' decoders it does not allocate, which matters for a table with millions of attributes.
func findAttribute(attributes []byte, types ...uint16) []byte {
	for len(attributes) >= unix.NLA_HDRLEN {
		length := int(binary.NativeEndian.Uint16(attributes))
		if length < unix.NLA_HDRLEN || length > len(attributes) {
			return nil
		}
		if slices.Contains(types, binary.NativeEndian.Uint16(attributes[2:])&nl.NLA_TYPE_MASK) {
			return attributes[unix.NLA_HDRLEN:length]
		}
		padded := (length + unix.NLA_ALIGNTO - 1) &^ (unix.NLA_ALIGNTO - 1)
		attributes = attributes[min(padded, len(attributes)):]
	}
	return nil
}

// uint32Attribute returns the value of a big-endian attribute, or 0 if it is missing.
func uint32Attribute(attributes []byte, attributeType uint16) uint32 {
	value := findAttribute(attributes, attributeType)
	if len(value) != 4 {
		return 0
	}
	return binary.BigEndian.Uint32(value)
}
