package linux

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/binaryutil"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
)

// epochFamilies each have an epoch table, because tables cannot share a set. One table of the family netdev could do
// it all, but its hooks name devices, so a saved ruleset would fail to load at boot.
var epochFamilies = []nftables.TableFamily{nftables.TableFamilyARP, nftables.TableFamilyIPv4, nftables.TableFamilyBridge}

func epochFamilyName(family nftables.TableFamily) string {
	return map[nftables.TableFamily]string{nftables.TableFamilyARP: "arp", nftables.TableFamilyIPv4: "ip", nftables.TableFamilyBridge: "bridge"}[family]
}

func (n names) epochTable(family nftables.TableFamily) *nftables.Table {
	return &nftables.Table{Name: n.table(), Family: family}
}

const (
	// yieldedSet has the yieldKey of each yielded claim.
	yieldedSet = "yielded"
	// yieldTimeout is practically infinite. The time that an element has left shows when it was last updated.
	yieldTimeout = 10 * 365 * 24 * time.Hour
	// claimSet stores the claims for a restarted daemon. No rule uses it.
	claimSet = "claims"
)

// Offsets in an ARP packet.
const (
	arpSenderOffset    = 14
	arpTargetMACOffset = 18
	arpTargetOffset    = 24
)

func (c epochClaim) yieldKey() []byte {
	if c.isBridged() {
		return ifname(c.Link)
	}
	return c.Address.AsSlice()
}

// element returns c as an element of claimSet: its link, its tag and its subject, each padded to a multiple of four bytes.
func (c epochClaim) element() []byte {
	padded := func(b []byte) []byte { return slices.Concat(b, make([]byte, len(b)%4)) }
	return slices.Concat(ifname(c.Link), padded(c.Tag[:]), padded(c.subject()))
}

// parseClaim is the inverse of element.
func parseClaim(element []byte) (c epochClaim, ok bool) {
	const tagOffset, subjectOffset = unix.IFNAMSIZ, unix.IFNAMSIZ + 8
	switch len(element) - subjectOffset {
	case 4:
		c.Address = netip.AddrFrom4([4]byte(element[subjectOffset:]))
	case 8:
		c.MAC = [6]byte(element[subjectOffset:])
	default:
		return c, false
	}
	c.Link = strings.TrimRight(string(element[:tagOffset]), "\x00")
	c.Tag = epochTag(element[tagOffset:])
	return c, c.Link != ""
}

// epochRules holds the inputs of an epoch table.
type epochRules struct {
	Prefix  string
	Uplinks []string
	Claims  []epochClaim
}

// build writes the table. state has the initial elements of yieldedSet.
func (e epochRules) build(r *ruleset, state *epochs) {
	var claims, keys []nftables.SetElement
	for _, claim := range e.Claims {
		claims = append(claims, nftables.SetElement{Key: claim.element()})
		if state.isYielded(claim) {
			keys = append(keys, nftables.SetElement{Key: claim.yieldKey(), Timeout: yieldTimeout - time.Since(state.yields[claim].heardAt)})
		}
	}
	yielded := &nftables.Set{
		Name: yieldedSet, KeyType: nftables.TypeIPAddr, KeyByteOrder: binaryutil.BigEndian,
		Dynamic: true, HasTimeout: true, Timeout: yieldTimeout, Size: maxSlot,
	}
	subjectType := nftables.TypeIPAddr
	if r.table.Family == nftables.TableFamilyBridge {
		yielded.KeyType = nftables.TypeIFName
		yielded.KeyByteOrder = binaryutil.NativeEndian
		subjectType = nftables.TypeEtherAddr
	}
	r.set(&nftables.Set{Name: claimSet, KeyType: nftables.MustConcatSetType(nftables.TypeIFName, nftables.TypeEtherAddr, subjectType)}, claims)
	r.set(yielded, keys)
	switch r.table.Family {
	case nftables.TableFamilyARP:
		e.buildARP(r, yielded)
	case nftables.TableFamilyIPv4:
		e.buildRouted(r, yielded)
	default:
		e.buildBridged(r, yielded)
	}
}

// buildARP stops the replies for a public address after a probe.
func (e epochRules) buildARP(r *ruleset, yielded *nftables.Set) {
	const hookIn, hookOut = 0, 1
	probes := e.fromUplink(r, nftables.ChainHookRef(hookIn), nil)
	for _, claim := range e.Claims {
		r.rule(probes, supersedes(claim, arpTargetOffset, arpTargetMACOffset), addTo(yielded, loadBytes(arpTargetOffset, 4)))
	}
	// Filtering replies instead of requests also catches those that the kernel has delayed.
	output := filterHook(r, "output", nftables.ChainHookRef(hookOut), nftables.ChainPriorityFilter)
	r.rule(output, isIn(yielded, loadBytes(arpSenderOffset, 4)), drop())
}

// buildRouted stops the packets from a public address after a notice.
func (e epochRules) buildRouted(r *ruleset, yielded *nftables.Set) {
	// No router forwards a packet to the broadcast address.
	isNotice := slices.Concat(l4(noticeProtocol), hasBytes(ipDestinationOffset, limitedBroadcast.AsSlice()))
	notices := e.fromUplink(r, nftables.ChainHookInput, isNotice)
	source := loadBytes(ipSourceOffset, 4)
	for _, claim := range e.Claims {
		// Write the address into the header and load the set's key from there. nft lists a key from any other source in
		// a form that it cannot load again.
		setSource := []expr.Any{
			&expr.Immediate{Register: 1, Data: claim.Address.AsSlice()},
			&expr.Payload{OperationType: expr.PayloadWrite, SourceRegister: 1, Base: expr.PayloadBaseNetworkHeader, Offset: ipSourceOffset, Len: 4},
		}
		r.rule(notices, supersedes(claim, ipHeaderBytes, ipHeaderBytes+4), setSource, addTo(yielded, source), drop())
	}
	// With br_netfilter, this hook also sees the new copy's packets to bridged guests.
	fromVM := masked(expr.MetaKeyIIFGROUP, groupMask, names{e.Prefix}.group(metalv1.EgressUplink))
	afterNAT := nftables.ChainPriorityRef(*nftables.ChainPriorityNATSource + 1)
	r.rule(filterHook(r, "postrouting", nftables.ChainHookPostrouting, afterNAT), fromVM, isIn(yielded, source), drop())
}

// buildBridged stops the frames from and to a port after a notice. It waits for the notice to be forwarded to the
// port, which proves that it comes from the port's VLAN.
func (e epochRules) buildBridged(r *ruleset, yielded *nftables.Set) {
	inPort := &expr.Meta{Key: expr.MetaKeyIIFNAME, Register: 1}
	outPort := &expr.Meta{Key: expr.MetaKeyOIFNAME, Register: 1}
	notices := r.chain("notices")
	for _, claim := range e.Claims {
		r.rule(notices, oif(claim.Link), supersedes(claim, 0, uint32(len(claim.MAC))), addTo(yielded, outPort))
	}
	// This hook precedes the learning of the source address.
	prerouting := filterHook(r, "prerouting", nftables.ChainHookPrerouting, nftables.ChainPriorityRaw)
	r.rule(prerouting, isIn(yielded, inPort), drop())
	postrouting := filterHook(r, "postrouting", nftables.ChainHookPostrouting, nftables.ChainPriorityRaw)
	r.rule(postrouting, meta(expr.MetaKeyPROTOCOL, binaryutil.BigEndian.PutUint16(noticeEtherType)...), jump(notices))
	r.rule(postrouting, isIn(yielded, outPort), drop())
}

// fromUplink returns a chain for the matching packets that an uplink delivers to the host. Only the LAN is trusted:
// a guest on a private bridge can also send packets to the host.
func (e epochRules) fromUplink(r *ruleset, hook *nftables.ChainHook, match []expr.Any) *nftables.Chain {
	chain := r.chain("from_uplink")
	input := filterHook(r, "input", hook, nftables.ChainPriorityRaw) // ahead of the host's firewall
	for _, uplink := range e.Uplinks {
		r.rule(input, match, iif(uplink), jump(chain))
	}
	return chain
}

func filterHook(r *ruleset, name string, hook *nftables.ChainHook, priority *nftables.ChainPriority) *nftables.Chain {
	return r.hook(name, nftables.ChainTypeFilter, hook, priority, nftables.ChainPolicyAccept)
}

// supersedes matches the packets that have the claim's subject and a later tag of its VM.
func supersedes(claim epochClaim, subjectOffset, tagOffset uint32) []expr.Any {
	laterEpoch := []expr.Any{loadBytes(tagOffset+tagHashBytes, 2), compare(expr.CmpOpGt, claim.Tag[tagHashBytes:]...)}
	return slices.Concat(hasBytes(subjectOffset, claim.subject()), hasBytes(tagOffset, claim.Tag[:tagHashBytes]), laterEpoch)
}

func loadBytes(offset, length uint32) expr.Any {
	return &expr.Payload{DestRegister: 1, Base: expr.PayloadBaseNetworkHeader, Offset: offset, Len: length}
}

func hasBytes(offset uint32, want []byte) []expr.Any {
	return []expr.Any{loadBytes(offset, uint32(len(want))), compare(expr.CmpOpEq, want...)}
}

func addTo(s *nftables.Set, key expr.Any) []expr.Any {
	return []expr.Any{key, &expr.Dynset{SrcRegKey: 1, SetName: s.Name, SetID: s.ID, Operation: unix.NFT_DYNSET_OP_UPDATE}}
}

func isIn(s *nftables.Set, key expr.Any) []expr.Any {
	return []expr.Any{key, &expr.Lookup{SourceRegister: 1, SetName: s.Name, SetID: s.ID}}
}

// readEpochTables returns the kernel's state in those of the families that have a table.
func (n *Network) readEpochTables(families []nftables.TableFamily) (epochs, error) {
	stored := epochs{
		claims: map[string]epochClaim{}, yields: map[epochClaim]yield{},
		tables: map[nftables.TableFamily]*appliedTable{}, notifiedAt: map[epochClaim]time.Time{},
	}
	if len(families) == 0 {
		return stored, nil
	}
	conn, err := nftables.New(nftables.WithNetNSFd(n.host.fd), nftables.AsLasting())
	if err != nil {
		return stored, fmt.Errorf("open nftables: %w", err)
	}
	defer func() { _ = conn.CloseLasting() }()
	for _, family := range families {
		if err := stored.read(conn, n.epochTable(family)); err != nil {
			return stored, err
		}
	}
	return stored, nil
}

// read adds the state of a table, if it exists.
func (e *epochs) read(conn *nftables.Conn, table *nftables.Table) error {
	elements := map[string][]nftables.SetElement{}
	for _, name := range []string{claimSet, yieldedSet} {
		set, err := conn.GetSetByName(table, name)
		if errors.Is(err, os.ErrNotExist) {
			continue
		}
		if err == nil {
			elements[name], err = conn.GetSetElements(set)
		}
		if err != nil {
			return fmt.Errorf("read set %s of table %s %s: %w", name, epochFamilyName(table.Family), table.Name, err)
		}
		e.tables[table.Family] = nil
	}
	heardAt := map[string]time.Time{}
	for _, element := range elements[yieldedSet] {
		heardAt[string(element.Key)] = time.Now().Add(element.Expires - yieldTimeout)
	}
	for _, element := range elements[claimSet] {
		claim, ok := parseClaim(element.Key)
		if !ok {
			continue
		}
		e.claims[claim.Link] = claim
		if at := heardAt[string(claim.yieldKey())]; at.After(e.yields[claim].heardAt) {
			e.yields[claim] = yield{heardAt: at}
		}
	}
	return nil
}
