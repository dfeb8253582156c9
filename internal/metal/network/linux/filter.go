package linux

import (
	"bytes"
	"encoding/binary"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/xt"
	"golang.org/x/sys/unix"
)

// This file predicts what a foreign firewall does with a class of packets. It reads rules instead of
// counting drops, so that it works on an idle host, and a guest cannot influence the result.

// packets describes a class of packets by the values that nftables would load. A value may be only
// a prefix of the real one, and is empty if it is unknown. Addresses are always unknown.
type packets struct {
	hook   nftables.ChainHook
	family nftables.TableFamily
	// in and out are interface names.
	in, out           []byte
	inIndex, outIndex []byte
	protocol, port    []byte
	// state is a conntrack state bit, or 0 if it is unknown.
	state uint32
}

// coverage is how many packets of a class meet a condition.
type coverage int

const (
	noPackets coverage = iota
	// somePackets also stands for a condition that is not understood.
	somePackets
	allPackets
)

func allIf(condition bool) coverage {
	if condition {
		return allPackets
	}
	return noPackets
}

// load returns the value that e loads, and false if e is not a load.
func (p packets) load(e expr.Any) ([]byte, bool) {
	switch e := e.(type) {
	case *expr.Meta:
		return map[expr.MetaKey][]byte{
			expr.MetaKeyIIFNAME: p.in, expr.MetaKeyOIFNAME: p.out, expr.MetaKeyIIF: p.inIndex, expr.MetaKeyOIF: p.outIndex,
			expr.MetaKeyNFPROTO: {byte(p.family)}, expr.MetaKeyL4PROTO: p.protocol,
		}[e.Key], true
	case *expr.Ct:
		if e.Key == expr.CtKeySTATE && p.state != 0 {
			return native(p.state), true
		}
		return nil, true
	case *expr.Payload:
		const ipv4ProtocolOffset, portOffset = 9, 2
		switch {
		case e.Base == expr.PayloadBaseNetworkHeader && p.family == nftables.TableFamilyIPv4 && e.Offset == ipv4ProtocolOffset:
			return p.protocol, true
		case e.Base == expr.PayloadBaseTransportHeader && e.Offset == portOffset:
			return p.port, true
		}
		return nil, true
	}
	return nil, false
}

// match returns how many of the packets meet a rule's conditions, and the rule's verdict, if any.
func (p packets) match(rule []expr.Any) (coverage, *expr.Verdict) {
	covered := allPackets
	var loaded []byte
	for _, e := range rule {
		// A value is used only by the next expression, because package nftables omits the loads that it
		// cannot decode.
		value := loaded
		var isLoad bool
		loaded, isLoad = p.load(e)
		if isLoad {
			continue
		}
		switch e := e.(type) {
		case *expr.Counter, *expr.Log:
		case *expr.Bitwise:
			loaded = applyMask(value, e)
		case *expr.Cmp:
			covered = min(covered, matchValue(value, e))
			if e.Op == expr.CmpOpGte {
				loaded = value // for the upper bound of a range
			}
		case *expr.Range:
			covered = min(covered, matchRange(value, e))
		case *expr.Match:
			covered = min(covered, p.matchExtension(e))
		case *expr.Verdict:
			return covered, e
		default:
			if rejects(e) {
				return covered, &expr.Verdict{Kind: expr.VerdictDrop}
			}
			covered = min(covered, somePackets)
			if delegatesVerdict(e) {
				return covered, &expr.Verdict{Kind: expr.VerdictAccept}
			}
		}
	}
	return covered, nil
}

func applyMask(value []byte, e *expr.Bitwise) []byte {
	result := make([]byte, min(len(value), len(e.Mask), len(e.Xor)))
	for i := range result {
		result[i] = value[i]&e.Mask[i] ^ e.Xor[i]
	}
	return result
}

func matchValue(value []byte, e *expr.Cmp) coverage {
	known := min(len(value), len(e.Data))
	order := bytes.Compare(value[:known], e.Data[:known])
	if order == 0 && known < len(e.Data) {
		return somePackets
	}
	return allIf(map[expr.CmpOp]bool{
		expr.CmpOpEq: order == 0, expr.CmpOpNeq: order != 0,
		expr.CmpOpLt: order < 0, expr.CmpOpLte: order <= 0,
		expr.CmpOpGt: order > 0, expr.CmpOpGte: order >= 0,
	}[e.Op])
}

func matchRange(value []byte, e *expr.Range) coverage {
	if len(value) != len(e.FromData) {
		return somePackets
	}
	inside := bytes.Compare(e.FromData, value) <= 0 && bytes.Compare(value, e.ToData) <= 0
	return allIf(inside == (e.Op == expr.CmpOpEq))
}

// matchExtension evaluates a match of iptables.
func (p packets) matchExtension(e *expr.Match) coverage {
	switch info := e.Info.(type) {
	case *xt.Comment:
		return allPackets
	case *xt.ConntrackMtinfo3:
		// iptables shares these bits with nftables. Its others stand for states such as DNAT.
		const common = expr.CtStateBitINVALID | expr.CtStateBitESTABLISHED | expr.CtStateBitRELATED | expr.CtStateBitNEW
		states := uint32(info.StateMask)
		onlyState := xt.ConntrackFlags(info.MatchFlags)&^xt.ConntrackStateAlias == xt.ConntrackState
		if p.state != 0 && onlyState && info.InvertFlags == 0 && states&^common == 0 {
			return allIf(states&p.state != 0)
		}
	case *xt.Udp:
		if p.port != nil && info.InvFlags == 0 && info.SrcPorts == [2]uint16{0, 65535} {
			port := binary.BigEndian.Uint16(p.port)
			return allIf(info.DstPorts[0] <= port && port <= info.DstPorts[1])
		}
	}
	return somePackets
}

func rejects(e expr.Any) bool {
	_, isReject := e.(*expr.Reject)
	target, isTarget := e.(*expr.Target)
	return isReject || (isTarget && target.Name == "REJECT")
}

// delegatesVerdict reports whether e leaves the verdict to a map or a program.
func delegatesVerdict(e expr.Any) bool {
	switch e := e.(type) {
	case *expr.Queue:
		return true
	case *expr.Target:
		return e.Name == "NFQUEUE"
	case *expr.Lookup:
		return e.IsDestRegSet && e.DestRegister == unix.NFT_REG_VERDICT
	}
	return false
}

// chainWalk follows a class of packets through the chains of a table.
type chainWalk struct {
	packets
	rules func(chain string) [][]expr.Any
	// least is the coverage below which a rule is ignored.
	least   coverage
	visited map[string]outcome
}

// outcome reports whether a chain may accept some of the packets, and may return some to its caller.
type outcome struct{ accepts, returns bool }

func (w chainWalk) walk(chain string) (result outcome) {
	if known, ok := w.visited[chain]; ok {
		return known
	}
	// The kernel forbids loops, but chains that are read during a change can form one.
	w.visited[chain] = outcome{accepts: true}
	defer func() { w.visited[chain] = result }()
	for _, rule := range w.rules(chain) {
		covered, action := w.match(rule)
		if covered < w.least || action == nil || action.Kind == expr.VerdictContinue {
			continue
		}
		next := outcome{accepts: action.Kind == expr.VerdictAccept, returns: action.Kind == expr.VerdictReturn}
		if action.Chain != "" {
			next = w.walk(action.Chain)
		}
		if next.accepts {
			return next
		}
		if action.Kind == expr.VerdictJump && next.returns {
			continue
		}
		result.returns = result.returns || next.returns
		if covered == allPackets {
			return result
		}
	}
	return outcome{returns: true}
}
