package linux

import (
	"errors"
	"fmt"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/metal/network"
)

// The interlock stops VM traffic whenever the host's table is missing, as it is after a firewall
// reload. It consists of kernel state outside nftables, so it also holds while metald is down:
//
//   - A tc filter marks each packet from a VM or the mesh as unchecked, and a routing rule discards
//     packets with that mark. The table clears the mark.
//   - Another tc filter drops each packet that is forwarded to a VM or the mesh, unless the table
//     has marked it as checked.
//
// The same filters on the links of a VM's namespace stop forwarding while its table is missing.

func (n names) uncheckedMark() uint32 { return 0x66680000 | n.salt()<<2 }
func (n names) checkedMark() uint32   { return n.uncheckedMark() + 1 }

// Offsets in struct __sk_buff.
const (
	skbMark           = 8
	skbProtocol       = 16
	skbVLANPresent    = 20
	skbPriority       = 32
	skbIngressIfindex = 36
	skbIfindex        = 40
)

// filterName identifies our tc filters. Change it along with their programs, so that the filters of
// running VMs are replaced.
const filterName = "freehold-2"

// filterPriority makes our filters run first; otherwise another filter could accept a packet before they see it.
const filterPriority = 1

// filterID distinguishes the filters of a link. One with another name and the same handle is outdated.
type filterID struct {
	name   string
	handle uint32
}

// tcFilters holds the programs of tc filters, by tc parent.
type tcFilters map[uint32]*ebpf.Program

func loadInterlock(n names) (tcFilters, error) {
	pass := asm.Mov.Imm(asm.R0, int32(netlink.TC_ACT_UNSPEC))
	return loadFilters(map[uint32]asm.Instructions{
		netlink.HANDLE_MIN_INGRESS: {
			asm.Mov.Imm(asm.R2, int32(n.uncheckedMark())),
			asm.StoreMem(asm.R1, skbMark, asm.R2, asm.Word),
			pass,
			asm.Return(),
		},
		netlink.HANDLE_MIN_EGRESS: {
			pass,
			asm.LoadMem(asm.R2, asm.R1, skbIngressIfindex, asm.Word),
			asm.JEq.Imm(asm.R2, 0, "exit"), // sent by the host itself
			asm.LoadMem(asm.R2, asm.R1, skbMark, asm.Word),
			asm.JEq.Imm(asm.R2, int32(n.checkedMark()), "exit"),
			asm.Mov.Imm(asm.R0, int32(netlink.TC_ACT_SHOT)),
			asm.Return().WithSymbol("exit"),
		},
	})
}

func loadFilters(programs map[uint32]asm.Instructions) (tcFilters, error) {
	t := tcFilters{}
	for parent, code := range programs {
		p, err := ebpf.NewProgram(&ebpf.ProgramSpec{Type: ebpf.SchedCLS, Instructions: code})
		if err != nil {
			t.close()
			return nil, fmt.Errorf("load BPF program: %w", err)
		}
		t[parent] = p
	}
	return t, nil
}

// close releases the programs. Installed filters keep working.
func (t tcFilters) close() {
	for _, p := range t {
		_ = p.Close()
	}
}

// ensureFilters installs the tc filters on a link.
func (t tcFilters) ensureFilters(v *view, link netlink.Link) error {
	return t.ensureFiltersAs(filterID{name: filterName, handle: 1}, v, link)
}

// ensureFiltersAs is like ensureFilters, but lets the filters coexist with those of another ID.
func (t tcFilters) ensureFiltersAs(id filterID, v *view, link netlink.Link) error {
	index := link.Attrs().Index
	name := link.Attrs().Name
	for parent, program := range t {
		filters, err := v.FilterList(link, parent)
		if err != nil {
			return fmt.Errorf("list tc filters of %s: %w", name, err)
		}
		if slices.ContainsFunc(filters, func(f netlink.Filter) bool {
			b, ok := f.(*netlink.BpfFilter)
			return ok && b.Name == id.name
		}) {
			continue
		}
		if err := v.checkRoomForFilters(link); err != nil {
			return err
		}
		clsact := netlink.QdiscAttrs{LinkIndex: index, Parent: netlink.HANDLE_CLSACT, Handle: netlink.MakeHandle(0xffff, 0)}
		if err := v.QdiscAdd(&netlink.Clsact{QdiscAttrs: clsact}); err != nil && !errors.Is(err, unix.EEXIST) {
			return fmt.Errorf("add clsact qdisc to %s: %w", name, err)
		}
		err = v.FilterReplace(&netlink.BpfFilter{
			LinkIndex: index, Parent: parent, Handle: id.handle, Priority: filterPriority, Protocol: unix.ETH_P_ALL,
			Fd: program.FD(), Name: id.name, DirectAction: true,
		})
		if err != nil {
			return fmt.Errorf("add BPF filter to %s: %w", name, err)
		}
	}
	return nil
}

// checkRoomForFilters returns a [*network.FilterError] if our filters could not run first on a link.
func (v *view) checkRoomForFilters(link netlink.Link) error {
	name := link.Attrs().Name
	qdiscs, err := v.QdiscList(link)
	if err != nil {
		return fmt.Errorf("list qdiscs of %s: %w", name, err)
	}
	// An ingress qdisc would accept an egress filter, but run it on ingress.
	if slices.ContainsFunc(qdiscs, func(q netlink.Qdisc) bool { return q.Type() == "ingress" }) {
		return &network.FilterError{Link: name, Obstacle: "an ingress qdisc", Remedy: "replace that with clsact, which takes the same filters"}
	}
	filters, err := v.listFilters(link)
	if err != nil {
		return err
	}
	for _, f := range filters {
		// The filters of one priority must have the same type and protocol. The last one added runs first.
		canShare := f.Type() == "bpf" && f.Attrs().Protocol == unix.ETH_P_ALL
		if f.Attrs().Priority == filterPriority && !canShare {
			obstacle := fmt.Sprintf("a %s filter with priority %d", f.Type(), filterPriority)
			return &network.FilterError{Link: name, Obstacle: obstacle, Remedy: "give that a higher number"}
		}
	}
	return nil
}

// listFilters returns the ingress and egress tc filters of a link.
func (v *view) listFilters(link netlink.Link) (all []netlink.Filter, _ error) {
	for _, parent := range []uint32{netlink.HANDLE_MIN_INGRESS, netlink.HANDLE_MIN_EGRESS} {
		filters, err := v.FilterList(link, parent)
		if err != nil {
			return nil, fmt.Errorf("list tc filters of %s: %w", link.Attrs().Name, err)
		}
		all = append(all, filters...)
	}
	return all, nil
}

// blackholeRule returns the routing rule that discards packets with the mark. Its protocol is
// "kernel", because systemd-networkd deletes foreign rules of any other protocol.
func blackholeRule(family int, mark uint32) *netlink.Rule {
	r := netlink.NewRule()
	r.Family = family
	r.Priority = 0
	r.Mark = mark
	r.Type = nl.FR_ACT_BLACKHOLE
	r.Protocol = unix.RTPROT_KERNEL
	return r
}

// ensureBlackhole installs the routing rules for the mark, ahead of the lookup of local addresses.
func (v *view) ensureBlackhole(mark uint32) error {
	for _, family := range []int{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		if err := v.RuleAdd(blackholeRule(family, mark)); err != nil && !errors.Is(err, unix.EEXIST) {
			return fmt.Errorf("add routing rule: %w", err)
		}
		rules, err := v.RuleList(family)
		if err != nil {
			return fmt.Errorf("list routing rules: %w", err)
		}
		for _, r := range rules {
			if r.Priority > 0 || r.Mark == mark {
				break
			}
			if r.Table != unix.RT_TABLE_LOCAL {
				continue
			}
			if err := v.ns.do(func() error { return requeueLocalRule(family) }); err != nil {
				return fmt.Errorf("move the routing rule for local addresses: %w", err)
			}
		}
	}
	return nil
}

// requeueLocalRule moves the kernel's "lookup local" rule behind the other rules of priority 0. It
// appends a copy before it deletes the original, so that the host always has such a rule. It sends
// raw requests, because package netlink refuses to add a duplicate.
func requeueLocalRule(family int) error {
	request := func(message, flags int) error {
		req := nl.NewNetlinkRequest(message, flags|unix.NLM_F_ACK)
		req.AddData(&nl.RtMsg{Family: uint8(family), Table: unix.RT_TABLE_LOCAL, Type: nl.FR_ACT_TO_TBL})
		req.AddData(nl.NewRtAttr(nl.FRA_PRIORITY, native(0)))
		if message == unix.RTM_NEWRULE {
			req.AddData(nl.NewRtAttr(nl.FRA_PROTOCOL, []byte{unix.RTPROT_KERNEL}))
		}
		_, err := req.Execute(unix.NETLINK_ROUTE, 0)
		return err
	}
	if err := request(unix.RTM_NEWRULE, unix.NLM_F_CREATE); err != nil {
		return fmt.Errorf("append a copy: %w", err)
	}
	if err := request(unix.RTM_DELRULE, 0); err != nil {
		return fmt.Errorf("delete the original: %w", err)
	}
	return nil
}

func (v *view) deleteBlackhole(mark uint32) error {
	for _, family := range []int{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		if err := v.RuleDel(blackholeRule(family, mark)); err != nil && !isNotExist(err) {
			return fmt.Errorf("remove routing rule: %w", err)
		}
	}
	return nil
}
