package linux

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	nl "github.com/mdlayher/netlink"
	"golang.org/x/sys/unix"
)

// ruleset builds a batch that atomically replaces one table. Tracked connections are unaffected.
type ruleset struct {
	conn  *nftables.Conn
	table *nftables.Table
	// staticSets are the sets whose elements are fingerprinted. Dynamic sets change on their own.
	staticSets []string
	err        error
}

// growBuffers makes room for a whole table and the kernel's replies. The default buffers hold only a few
// hundred rules. The size is a limit, not an allocation.
func growBuffers(c *nl.Conn) error {
	const size = 256 << 20
	return errors.Join(c.SetReadBuffer(size), c.SetWriteBuffer(size))
}

func inetTable(name string) *nftables.Table {
	return &nftables.Table{Name: name, Family: nftables.TableFamilyINet}
}

// newRuleset returns a ruleset whose connection the caller must close.
func (n *namespace) newRuleset(table *nftables.Table) (*ruleset, error) {
	conn, err := nftables.New(nftables.AsLasting(), nftables.WithNetNSFd(n.fd), nftables.WithSockOptions(growBuffers))
	if err != nil {
		return nil, fmt.Errorf("open nftables: %w", err)
	}
	r := &ruleset{conn: conn, table: table}
	// Add the table first so that deleting it cannot fail.
	conn.AddTable(r.table)
	conn.DelTable(r.table)
	conn.AddTable(r.table)
	return r, nil
}

func (r *ruleset) chain(name string) *nftables.Chain {
	return r.conn.AddChain(&nftables.Chain{Name: name, Table: r.table})
}

func (r *ruleset) hook(
	name string, t nftables.ChainType, hook *nftables.ChainHook, priority *nftables.ChainPriority, policy nftables.ChainPolicy,
) *nftables.Chain {
	return r.conn.AddChain(&nftables.Chain{Name: name, Table: r.table, Type: t, Hooknum: hook, Priority: priority, Policy: &policy})
}

func (r *ruleset) set(s *nftables.Set, elements []nftables.SetElement) *nftables.Set {
	s.Table = r.table
	r.err = errors.Join(r.err, r.conn.AddSet(s, elements))
	if !s.Dynamic {
		r.staticSets = append(r.staticSets, s.Name)
	}
	return s
}

// rule appends a rule made of matches followed by an action.
func (r *ruleset) rule(c *nftables.Chain, parts ...[]expr.Any) {
	r.conn.AddRule(&nftables.Rule{Table: r.table, Chain: c, Exprs: slices.Concat(parts...)})
}

// deleteTable deletes a table if it exists.
func (n *namespace) deleteTable(name string) error {
	conn, err := nftables.New(nftables.WithNetNSFd(n.fd))
	if err != nil {
		return fmt.Errorf("open nftables: %w", err)
	}
	table := inetTable(name)
	conn.AddTable(table)
	conn.DelTable(table)
	return conn.Flush()
}

// appliedTable records a table's inputs and resulting kernel state, to detect drift.
type appliedTable struct {
	digest      [sha256.Size]byte
	generation  uint32
	fingerprint [sha256.Size]byte
	staticSets  []string
}

// ensureTable rewrites the table unless both its inputs, identified by digest, and its kernel state
// still match prev. It returns the value to pass as prev next time.
func (n *namespace) ensureTable(name string, prev *appliedTable, digest [sha256.Size]byte, build func(*ruleset)) (*appliedTable, error) {
	table := inetTable(name)
	q, err := n.queryTables()
	if err != nil {
		return nil, fmt.Errorf("open nftables: %w", err)
	}
	defer n.closeLater(q.close)
	if prev != nil && prev.digest == digest {
		generation, err := q.generation()
		if err != nil {
			return nil, err
		}
		if generation == prev.generation {
			return prev, nil
		}
		// The generation covers all tables, so this one may be unchanged.
		fingerprint, err := q.fingerprint(table, prev.staticSets)
		if err == nil && fingerprint == prev.fingerprint {
			return &appliedTable{digest, generation, fingerprint, prev.staticSets}, nil
		}
	}
	before, err := q.generation()
	if err != nil {
		return nil, err
	}
	r, err := n.newRuleset(table)
	if err != nil {
		return nil, err
	}
	defer n.closeLater(r.conn.CloseLasting)
	build(r)
	if r.err != nil {
		return nil, fmt.Errorf("write table %s: %w", name, r.err)
	}
	if err := r.conn.Flush(); err != nil {
		return nil, fmt.Errorf("write table %s: %w", name, err)
	}
	fingerprint, err := q.fingerprint(table, r.staticSets)
	if err != nil {
		return nil, fmt.Errorf("read table %s: %w", name, err)
	}
	after, err := q.generation()
	if err != nil || after != before+1 {
		// A concurrent change makes the fingerprint unreliable. Rewrite the table next time.
		return nil, err
	}
	return &appliedTable{digest, after, fingerprint, r.staticSets}, nil
}

// nftQuery reads raw nftables state over netlink.
type nftQuery struct{ conn *nl.Conn }

func (n *namespace) queryTables() (*nftQuery, error) {
	conn, err := nl.Dial(unix.NETLINK_NETFILTER, &nl.Config{NetNS: n.fd})
	if err != nil {
		return nil, err
	}
	return &nftQuery{conn}, nil
}

func (t *nftQuery) close() error { return t.conn.Close() }

func (t *nftQuery) request(family nftables.TableFamily, message uint16, flags nl.HeaderFlags, attributes ...nl.Attribute) ([]nl.Message, error) {
	data, err := nl.MarshalAttributes(attributes)
	if err != nil {
		return nil, fmt.Errorf("encode netlink attributes: %w", err)
	}
	return t.conn.Execute(nl.Message{
		Header: nl.Header{Type: nl.HeaderType(unix.NFNL_SUBSYS_NFTABLES<<8 | message), Flags: nl.Request | flags},
		Data:   append([]byte{byte(family), 0, 0, 0}, data...),
	})
}

func (t *nftQuery) generation() (uint32, error) {
	replies, err := t.request(nftables.TableFamilyUnspecified, unix.NFT_MSG_GETGEN, 0)
	if err != nil {
		return 0, fmt.Errorf("read nftables generation: %w", err)
	}
	for _, m := range replies {
		attributes, err := nl.UnmarshalAttributes(m.Data[4:])
		if err != nil {
			return 0, fmt.Errorf("decode nftables generation: %w", err)
		}
		for _, a := range attributes {
			if a.Type == unix.NFTA_GEN_ID && len(a.Data) == 4 {
				return binary.BigEndian.Uint32(a.Data), nil
			}
		}
	}
	return 0, errors.New("nftables reply has no generation")
}

// fingerprint hashes the table's flags, chains, rules and sets, and the elements of the named sets.
func (t *nftQuery) fingerprint(table *nftables.Table, sets []string) (sum [sha256.Size]byte, err error) {
	h := sha256.New()
	name := func(as uint16, s string) nl.Attribute { return nl.Attribute{Type: as, Data: append([]byte(s), 0)} }
	dump := func(message uint16, attributes ...nl.Attribute) error {
		replies, err := t.request(table.Family, message, nl.Dump, attributes...)
		for _, m := range replies {
			// A request without attributes returns the objects of all tables, so hash only those that name
			// this one. Skip the four-byte header, which contains the generation.
			if len(attributes) > 0 || bytes.Contains(m.Data, append([]byte(table.Name), 0)) {
				h.Write(m.Data[4:])
			}
		}
		return err
	}
	err = errors.Join(dump(unix.NFT_MSG_GETTABLE), dump(unix.NFT_MSG_GETCHAIN))
	err = errors.Join(err, dump(unix.NFT_MSG_GETRULE, name(unix.NFTA_RULE_TABLE, table.Name)))
	err = errors.Join(err, dump(unix.NFT_MSG_GETSET, name(unix.NFTA_SET_TABLE, table.Name)))
	for _, s := range sets {
		err = errors.Join(err, dump(unix.NFT_MSG_GETSETELEM, name(unix.NFTA_SET_ELEM_LIST_TABLE, table.Name), name(unix.NFTA_SET_ELEM_LIST_SET, s)))
	}
	h.Sum(sum[:0])
	return sum, err
}

// Rule expressions.

func compare(op expr.CmpOp, b ...byte) expr.Any { return &expr.Cmp{Op: op, Register: 1, Data: b} }

func meta(key expr.MetaKey, b ...byte) []expr.Any {
	return []expr.Any{&expr.Meta{Key: key, Register: 1}, compare(expr.CmpOpEq, b...)}
}

func ifname(name string) []byte {
	b := make([]byte, unix.IFNAMSIZ)
	copy(b, name)
	return b
}

func iif(name string) []expr.Any { return meta(expr.MetaKeyIIFNAME, ifname(name)...) }
func oif(name string) []expr.Any { return meta(expr.MetaKeyOIFNAME, ifname(name)...) }

func native(n uint32) []byte { return binary.NativeEndian.AppendUint32(nil, n) }

func masked(key expr.MetaKey, mask, want uint32) []expr.Any {
	return []expr.Any{
		&expr.Meta{Key: key, Register: 1},
		&expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: 4, Mask: native(mask), Xor: native(0)},
		compare(expr.CmpOpEq, native(want)...),
	}
}

func setMark(mark uint32) []expr.Any {
	return []expr.Any{&expr.Immediate{Register: 1, Data: native(mark)}, &expr.Meta{Key: expr.MetaKeyMARK, Register: 1, SourceRegister: true}}
}

// toType matches destinations of an address type, such as RTN_LOCAL.
func toType(kind uint32) []expr.Any {
	return []expr.Any{&expr.Fib{Register: 1, FlagDADDR: true, ResultADDRTYPE: true}, compare(expr.CmpOpEq, native(kind)...)}
}

func family(f byte) []expr.Any { return meta(expr.MetaKeyNFPROTO, f) }

func familyOf(a netip.Addr) []expr.Any {
	if a.Is4() {
		return family(unix.NFPROTO_IPV4)
	}
	return family(unix.NFPROTO_IPV6)
}

// loadAddress loads a packet's source or destination address into register 1.
func loadAddress(is4, source bool) expr.Any {
	// These are the offsets of the destination address. The source address directly precedes it.
	p := &expr.Payload{DestRegister: 1, Base: expr.PayloadBaseNetworkHeader, Offset: 24, Len: 16}
	if is4 {
		p.Offset, p.Len = 16, 4
	}
	if source {
		p.Offset -= p.Len
	}
	return p
}

func matchPrefix(p netip.Prefix, source bool) []expr.Any {
	all := append(familyOf(p.Addr()), loadAddress(p.Addr().Is4(), source))
	if p.Bits() == 0 {
		return familyOf(p.Addr())
	}
	a := p.Addr().AsSlice()
	if p.Bits() < p.Addr().BitLen() {
		mask := net.CIDRMask(p.Bits(), p.Addr().BitLen())
		all = append(all, &expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: uint32(len(a)), Mask: mask, Xor: make([]byte, len(a))})
	}
	return append(all, compare(expr.CmpOpEq, a...))
}

func from(p netip.Prefix) []expr.Any        { return matchPrefix(p, true) }
func to(p netip.Prefix) []expr.Any          { return matchPrefix(p, false) }
func fromHost(a netip.Addr) []expr.Any      { return matchPrefix(single(a), true) }
func toHost(a netip.Addr) []expr.Any        { return matchPrefix(single(a), false) }
func single(a netip.Addr) netip.Prefix      { return netip.PrefixFrom(a, a.BitLen()) }
func l4(protocol byte) []expr.Any           { return meta(expr.MetaKeyL4PROTO, protocol) }
func verdict(k expr.VerdictKind) []expr.Any { return []expr.Any{&expr.Verdict{Kind: k}} }

// inSet matches packets whose source address or, if source is false, destination address is in s.
func inSet(s *nftables.Set, source bool) []expr.Any {
	is4 := s.KeyType == nftables.TypeIPAddr
	f := family(unix.NFPROTO_IPV6)
	if is4 {
		f = family(unix.NFPROTO_IPV4)
	}
	return append(f, loadAddress(is4, source), &expr.Lookup{SourceRegister: 1, SetName: s.Name, SetID: s.ID})
}

// ports matches destination ports from first to last, inclusive.
func ports(first, last uint16) []expr.Any {
	load := &expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 2, Len: 2}
	a := binary.BigEndian.AppendUint16(nil, first)
	b := binary.BigEndian.AppendUint16(nil, last)
	if first == last {
		return []expr.Any{load, compare(expr.CmpOpEq, a...)}
	}
	return []expr.Any{load, compare(expr.CmpOpGte, a...), compare(expr.CmpOpLte, b...)}
}

// icmp6 matches ICMPv6 messages of a type.
func icmp6(kind byte) []expr.Any {
	return append(append(family(unix.NFPROTO_IPV6), l4(unix.IPPROTO_ICMPV6)...),
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: 0, Len: 1}, compare(expr.CmpOpEq, kind))
}

// portRefusals returns a match for each of the kernel's replies to a packet for a closed port.
func portRefusals() [][]expr.Any {
	header := func(offset uint32, want ...byte) []expr.Any {
		load := &expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: offset, Len: uint32(len(want))}
		return []expr.Any{load, compare(expr.CmpOpEq, want...)}
	}
	const (
		unreachable4, portUnreachable4 = 3, 3
		unreachable6, portUnreachable6 = 1, 4

		tcpSequenceOffset, tcpFlagsOffset = 4, 13
		tcpReset, tcpAck                  = 0x04, 0x10
	)
	return [][]expr.Any{
		slices.Concat(l4(unix.IPPROTO_ICMP), header(0, unreachable4, portUnreachable4)),
		slices.Concat(l4(unix.IPPROTO_ICMPV6), header(0, unreachable6, portUnreachable6)),
		// The sequence number 0 tells the reply to a SYN from the end of a connection (RFC 9293, 3.10.7.1).
		slices.Concat(l4(unix.IPPROTO_TCP), header(tcpFlagsOffset, tcpReset|tcpAck), header(tcpSequenceOffset, 0, 0, 0, 0)),
	}
}

// clampMSS lowers the maximum segment size in a TCP SYN to what the routes in both directions carry.
func clampMSS() []expr.Any {
	const tcpFlagsOffset, tcpSyn, optionMSS = 13, 0x02, 2
	return append(l4(unix.IPPROTO_TCP),
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: tcpFlagsOffset, Len: 1},
		&expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: 1, Mask: []byte{tcpSyn}, Xor: []byte{0}},
		compare(expr.CmpOpEq, tcpSyn),
		&expr.Rt{Register: 1, Key: expr.RtTCPMSS},
		&expr.Byteorder{SourceRegister: 1, DestRegister: 1, Op: expr.ByteorderHton, Len: 2, Size: 2},
		&expr.Exthdr{SourceRegister: 1, Op: expr.ExthdrOpTcpopt, Type: optionMSS, Offset: 2, Len: 2})
}

func established() []expr.Any { return ctState(expr.CtStateBitESTABLISHED | expr.CtStateBitRELATED) }

// invalid matches packets that conntrack rejects. They would otherwise bypass NAT.
func invalid() []expr.Any { return ctState(expr.CtStateBitINVALID) }

// ctState matches packets in any of the conntrack states.
func ctState(states uint32) []expr.Any {
	return []expr.Any{
		&expr.Ct{Register: 1, Key: expr.CtKeySTATE},
		&expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: 4, Mask: native(states), Xor: native(0)},
		compare(expr.CmpOpNeq, native(0)...),
	}
}

// unassured matches the packets of tracked connections up to at least the first reply.
func unassured() []expr.Any { return ctStatus(ipsAssured, 0) }

// ctStatus matches the connections whose status has exactly the bits want within mask.
func ctStatus(mask, want uint32) []expr.Any {
	return []expr.Any{
		&expr.Ct{Register: 1, Key: expr.CtKeySTATUS},
		&expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: 4, Mask: native(mask), Xor: native(0)},
		compare(expr.CmpOpEq, native(want)...),
	}
}

func overRate(packetsPerSecond uint64, burst uint32) []expr.Any {
	return []expr.Any{&expr.Limit{Type: expr.LimitTypePkts, Rate: packetsPerSecond, Over: true, Unit: expr.LimitTimeSecond, Burst: burst}}
}

func accept() []expr.Any { return verdict(expr.VerdictAccept) }
func drop() []expr.Any   { return verdict(expr.VerdictDrop) }

func jump(c *nftables.Chain) []expr.Any {
	return []expr.Any{&expr.Verdict{Kind: expr.VerdictJump, Chain: c.Name}}
}

// reject replies with ICMP "administratively prohibited".
func reject() []expr.Any {
	return []expr.Any{&expr.Reject{Type: unix.NFT_REJECT_ICMPX_UNREACH, Code: unix.NFT_REJECT_ICMPX_ADMIN_PROHIBITED}}
}

func masquerade() []expr.Any { return []expr.Any{&expr.Masq{}} }

func translate(t expr.NATType, a netip.Addr) []expr.Any {
	f := uint32(unix.NFPROTO_IPV6)
	if a.Is4() {
		f = unix.NFPROTO_IPV4
	}
	return []expr.Any{&expr.Immediate{Register: 1, Data: a.AsSlice()}, &expr.NAT{Type: t, Family: f, RegAddrMin: 1}}
}

func snat(a netip.Addr) []expr.Any { return translate(expr.NATTypeSourceNAT, a) }
func dnat(a netip.Addr) []expr.Any { return translate(expr.NATTypeDestNAT, a) }

func ctMark(mark uint32) []expr.Any {
	return []expr.Any{&expr.Ct{Key: expr.CtKeyMARK, Register: 1}, compare(expr.CmpOpEq, native(mark)...)}
}

func setCTMark(mark uint32) []expr.Any {
	return []expr.Any{&expr.Immediate{Register: 1, Data: native(mark)}, &expr.Ct{Key: expr.CtKeyMARK, Register: 1, SourceRegister: true}}
}
