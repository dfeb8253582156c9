package linux

import (
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// claimKey identifies a claim in the BPF map. Only one field is set.
type claimKey struct {
	Address [4]byte
	// Port is an interface index.
	Port uint32
}

// claimValue is a claim in the BPF map.
type claimValue struct {
	// Broadcasts counts the probes and notices with a higher epoch. The claim is yielded unless it is zero.
	Broadcasts uint64
	Tag        epochTag
	_          [2]byte
	MAC        [6]byte
	_          [2]byte
	// Index is the interface index of Link, or 0 while that does not exist.
	Index uint32
	// Link is for a restarted daemon. No program uses it.
	Link [unix.IFNAMSIZ]byte
	_    [4]byte
}

// The offsets in a claimKey, and its size.
const (
	keyAddress = 0
	keyPort    = 4
	keyBytes   = 8
)

// The offsets in a claimValue, and its size.
const (
	valueBroadcasts = 0
	valueTag        = 8
	valueMAC        = 16
	valueIndex      = 24
	valueBytes      = 48
)

// Offsets in an Ethernet frame.
const (
	payloadOffset      = 14
	ipSourceOffset     = payloadOffset + 12
	arpSenderOffset    = payloadOffset + 14
	arpTargetMACOffset = payloadOffset + 18
	arpTargetOffset    = payloadOffset + 24
	noticeMACOffset    = payloadOffset
	noticeTagOffset    = payloadOffset + 6
)

// The programs keep these values across calls.
const (
	skbRegister   = asm.R6
	claimRegister = asm.R7
	// stackKey is the stack offset of a claimKey.
	stackKey = -8
	// stackField is the stack offset of six bytes that are copied from the frame.
	stackField = -16
)

// hearProbes yields a public address after a probe with a higher epoch.
func hearProbes(claims *ebpf.Map) asm.Instructions {
	return epochProgram(
		requireUntagged(unix.ETH_P_ARP, "pass"),
		copyFromFrame(arpTargetOffset, stackKey+keyAddress, 4),
		findClaim(claims),
		countIfSuperseded(arpTargetMACOffset, "pass"))
}

// silenceAddresses drops the ARP packets that the host sends for a yielded address, and the VM's packets from it.
// Filtering replies instead of requests also catches those that the kernel has delayed.
func silenceAddresses(claims *ebpf.Map) asm.Instructions {
	return epochProgram(
		requireEtherType(unix.ETH_P_ARP, "ip"),
		copyFromFrame(arpSenderOffset, stackKey+keyAddress, 4),
		findClaim(claims),
		asm.Instructions{asm.Ja.Label("verdict")},
		labeled("ip", requireEtherType(unix.ETH_P_IP, "pass")),
		copyFromFrame(ipSourceOffset, stackKey+keyAddress, 4),
		findClaim(claims),
		// The new copy of the VM sends to the host's other VMs from the same address.
		asm.Instructions{
			asm.LoadMem(asm.R0, skbRegister, skbIngressIfindex, asm.Word),
			asm.LoadMem(asm.R1, claimRegister, valueIndex, asm.Word),
			asm.JNE.Reg(asm.R0, asm.R1, "pass"),
		},
		labeled("verdict", dropIfYielded()))
}

// silencePort drops the frames from a yielded port, before the bridge learns their source address.
func silencePort(claims *ebpf.Map) asm.Instructions {
	return epochProgram(findPortClaim(claims), dropIfYielded())
}

// hearNotices yields a port after a notice with a higher epoch, and drops the frames to a yielded port. That the bridge
// has forwarded the notice to the port without a tag proves that it comes from the port's VLAN.
func hearNotices(claims *ebpf.Map) asm.Instructions {
	return epochProgram(
		findPortClaim(claims),
		requireUntagged(noticeEtherType, "verdict"),
		copyFromFrame(noticeMACOffset, stackField, 6),
		requireEqual(stackField, valueMAC, asm.Word, "verdict"),
		requireEqual(stackField+4, valueMAC+4, asm.Half, "verdict"),
		countIfSuperseded(noticeTagOffset, "verdict"),
		labeled("verdict", dropIfYielded()))
}

// epochProgram joins parts. After the last one, or at the label "pass", the frame continues to the next filter.
func epochProgram(parts ...asm.Instructions) asm.Instructions {
	start := asm.Instructions{
		asm.Mov.Reg(skbRegister, asm.R1),
		asm.Mov.Imm(asm.R0, 0),
		asm.StoreMem(asm.RFP, stackKey, asm.R0, asm.DWord),
	}
	pass := asm.Instructions{asm.Mov.Imm(asm.R0, int32(netlink.TC_ACT_UNSPEC)), asm.Return()}
	return slices.Concat(start, slices.Concat(parts...), labeled("pass", pass))
}

func labeled(label string, code asm.Instructions) asm.Instructions {
	code[0] = code[0].WithSymbol(label)
	return code
}

func requireEtherType(etherType uint16, otherwise string) asm.Instructions {
	return asm.Instructions{
		asm.LoadMem(asm.R0, skbRegister, skbProtocol, asm.Word),
		asm.JNE.Imm(asm.R0, int32(bigEndian(etherType)), otherwise),
	}
}

// requireUntagged is like requireEtherType, but also rejects a frame of another VLAN.
func requireUntagged(etherType uint16, otherwise string) asm.Instructions {
	return append(requireEtherType(etherType, otherwise),
		asm.LoadMem(asm.R0, skbRegister, skbVLANPresent, asm.Word),
		asm.JNE.Imm(asm.R0, 0, otherwise))
}

// requireEqual compares a value on the stack with one in the claim.
func requireEqual(stackOffset, valueOffset int16, size asm.Size, otherwise string) asm.Instructions {
	return asm.Instructions{
		asm.LoadMem(asm.R0, asm.RFP, stackOffset, size),
		asm.LoadMem(asm.R1, claimRegister, valueOffset, size),
		asm.JNE.Reg(asm.R0, asm.R1, otherwise),
	}
}

// copyFromFrame copies bytes to the stack. If the frame is too short, the kernel writes zeros, which supersede no claim.
func copyFromFrame(offset, stackOffset, length int32) asm.Instructions {
	return asm.Instructions{
		asm.Mov.Reg(asm.R1, skbRegister),
		asm.Mov.Imm(asm.R2, offset),
		asm.Mov.Reg(asm.R3, asm.RFP),
		asm.Add.Imm(asm.R3, stackOffset),
		asm.Mov.Imm(asm.R4, length),
		asm.FnSkbLoadBytes.Call(),
	}
}

// findClaim points claimRegister to the claim for stackKey. It passes the frame if there is none.
func findClaim(claims *ebpf.Map) asm.Instructions {
	return asm.Instructions{
		asm.LoadMapPtr(asm.R1, claims.FD()),
		asm.Mov.Reg(asm.R2, asm.RFP),
		asm.Add.Imm(asm.R2, stackKey),
		asm.FnMapLookupElem.Call(),
		asm.JEq.Imm(asm.R0, 0, "pass"),
		asm.Mov.Reg(claimRegister, asm.R0),
	}
}

func findPortClaim(claims *ebpf.Map) asm.Instructions {
	setKey := asm.Instructions{
		asm.LoadMem(asm.R0, skbRegister, skbIfindex, asm.Word),
		asm.StoreMem(asm.RFP, stackKey+keyPort, asm.R0, asm.Word),
	}
	return slices.Concat(setKey, findClaim(claims))
}

// countIfSuperseded counts a broadcast if the frame has a later tag of the claim's VM.
func countIfSuperseded(tagOffset int32, otherwise string) asm.Instructions {
	return slices.Concat(
		copyFromFrame(tagOffset, stackField, int32(len(epochTag{}))),
		requireEqual(stackField, valueTag, asm.Word, otherwise),
		asm.Instructions{
			asm.LoadMem(asm.R0, asm.RFP, stackField+tagHashBytes, asm.Half),
			asm.HostTo(asm.BE, asm.R0, asm.Half),
			asm.LoadMem(asm.R1, claimRegister, valueTag+tagHashBytes, asm.Half),
			asm.HostTo(asm.BE, asm.R1, asm.Half),
			asm.JLE.Reg(asm.R0, asm.R1, otherwise),
			// It does not matter if concurrent broadcasts count as one.
			asm.LoadMem(asm.R0, claimRegister, valueBroadcasts, asm.DWord),
			asm.Add.Imm(asm.R0, 1),
			asm.StoreMem(claimRegister, valueBroadcasts, asm.R0, asm.DWord),
		})
}

func dropIfYielded() asm.Instructions {
	return asm.Instructions{
		asm.LoadMem(asm.R0, claimRegister, valueBroadcasts, asm.DWord),
		asm.JEq.Imm(asm.R0, 0, "pass"),
		asm.Mov.Imm(asm.R0, int32(netlink.TC_ACT_SHOT)),
		asm.Return(),
	}
}
