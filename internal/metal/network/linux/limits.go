package linux

import (
	"fmt"
	"slices"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// HTB handles. A packet's priority selects its class.
const (
	classRoot    = 0x10000
	classPrivate = 0x10001
	classPublic  = 0x10002
)

// unlimited is a rate, in bytes per second, that no interface reaches.
const unlimited = 1e12 / 8

// ensureLimits shapes the link's outgoing mesh (private) and other (public) traffic. Zero means
// unlimited. Queues hold about 100ms of traffic.
func (v *view) ensureLimits(link netlink.Link, privateMbps, publicMbps int) error {
	limited := privateMbps > 0 || publicMbps > 0
	qdiscs, err := v.QdiscList(link)
	if err != nil {
		return fmt.Errorf("list qdiscs of %s: %w", link.Attrs().Name, err)
	}
	var root *netlink.Htb
	for _, q := range qdiscs {
		if h, ok := q.(*netlink.Htb); ok && q.Attrs().Parent == netlink.HANDLE_ROOT && q.Attrs().Handle == classRoot {
			root = h
		}
	}
	if !limited {
		if root == nil {
			return nil
		}
		if err := v.QdiscDel(root); err != nil {
			return fmt.Errorf("remove rate limit from %s: %w", link.Attrs().Name, err)
		}
		return nil
	}
	index := link.Attrs().Index
	if root == nil {
		root = netlink.NewHtb(netlink.QdiscAttrs{LinkIndex: index, Parent: netlink.HANDLE_ROOT, Handle: classRoot})
		root.Defcls = classPublic & 0xffff
		if err := v.QdiscReplace(root); err != nil {
			return fmt.Errorf("set rate limit on %s: %w", link.Attrs().Name, err)
		}
	}
	classes, err := v.ClassList(link, 0)
	if err != nil {
		return fmt.Errorf("read classes of %s: %w", link.Attrs().Name, err)
	}
	for class, mbps := range map[uint32]int{classPrivate: privateMbps, classPublic: publicMbps} {
		if err := v.ensureClass(index, class, mbps, classes, qdiscs); err != nil {
			return fmt.Errorf("set rate limit on %s: %w", link.Attrs().Name, err)
		}
	}
	return nil
}

func (v *view) ensureClass(index int, class uint32, mbps int, classes []netlink.Class, qdiscs []netlink.Qdisc) error {
	rate := uint64(mbps) * 1e6 / 8
	if mbps == 0 {
		rate = unlimited
	}
	same := slices.ContainsFunc(classes, func(c netlink.Class) bool {
		h, ok := c.(*netlink.HtbClass)
		return ok && h.Handle == class && h.Rate == rate && h.Ceil == rate
	})
	if !same {
		// Allow bursts of 10ms, and at least one GSO packet.
		burst := netlink.Xmittime(rate, uint32(max(rate/100, 64<<10)))
		c := &netlink.HtbClass{
			LinkIndex: index, Parent: classRoot, Handle: class,
			Rate: rate, Ceil: rate, Buffer: burst, Cbuffer: burst, Quantum: 64 << 10,
		}
		if err := v.ClassReplace(c); err != nil {
			return fmt.Errorf("replace HTB class: %w", err)
		}
	}
	queue := (class & 0xffff) << 20 // the queue's handle, derived from the class's minor number
	for _, q := range qdiscs {
		if same && q.Attrs().Handle == queue && q.Attrs().Parent == class {
			return nil
		}
	}
	queueBytes := min(max(rate/10, 128<<10), 16<<20) // 100ms of traffic, within 128 KiB to 16 MiB
	return v.replaceQueue(index, class, queue, uint32(queueBytes))
}

// replaceQueue attaches a bfifo qdisc of size bytes. Package netlink cannot set the size.
func (v *view) replaceQueue(index int, parent, handle, size uint32) error {
	req := nl.NewNetlinkRequest(unix.RTM_NEWQDISC, unix.NLM_F_CREATE|unix.NLM_F_REPLACE|unix.NLM_F_ACK)
	req.AddData(&nl.TcMsg{Family: nl.FAMILY_ALL, Ifindex: int32(index), Handle: handle, Parent: parent})
	req.AddData(nl.NewRtAttr(nl.TCA_KIND, nl.ZeroTerminated("bfifo")))
	req.AddData(nl.NewRtAttr(nl.TCA_OPTIONS, native(size)))
	return v.ns.do(func() error {
		if _, err := req.Execute(unix.NETLINK_ROUTE, 0); err != nil {
			return fmt.Errorf("replace bfifo qdisc: %w", err)
		}
		return nil
	})
}
