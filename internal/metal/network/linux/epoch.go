package linux

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"math"
	"net/netip"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/binaryutil"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/metal/network"
)

// A host whose processes are dead or frozen still answers ARP requests for its VMs. To silence it after a
// failover, probes carry the VM's epoch. When the kernel sees a higher epoch than its own, it yields the
// address: an nftables rule adds the address to a set, and another drops the replies for that set.

const (
	// yieldTimeout is how long an address stays yielded after the last probe from the VM's new host.
	yieldTimeout = 10 * time.Minute

	// yieldedSet has the yielded addresses.
	yieldedSet = "yielded"
	// claimSet stores the claims for a restarted daemon. No rule uses it.
	claimSet = "claims"
)

// Offsets in an ARP packet.
const (
	arpSenderOffset    = 14
	arpTargetMACOffset = 18
	arpTargetOffset    = 24
)

// epochTag is a hash of a VM's ID, followed by its epoch in network byte order. It is zero for a VM that
// cannot fail over.
type epochTag [6]byte

const tagHashBytes = 4

func newEpochTag(id string, epoch int) (tag epochTag) {
	hash := sha256.Sum256([]byte(id))
	copy(tag[:], hash[:tagHashBytes])
	binary.BigEndian.PutUint16(tag[tagHashBytes:], uint16(min(epoch, math.MaxUint16)))
	return tag
}

// epochClaim is the public address of a VM in one epoch.
type epochClaim struct {
	Address netip.Addr
	Tag     epochTag
}

// epochClaimOf returns the zero claim if want has no epoch or no public address.
func epochClaimOf(want network.Attachment) epochClaim {
	if want.Epoch <= 0 || !want.Spec.PublicIPv4.IsValid() {
		return epochClaim{}
	}
	return epochClaim{want.Spec.PublicIPv4, newEpochTag(want.ID, want.Epoch)}
}

// epochs is the state of the host's ARP table, which exists only while there are claims.
type epochs struct {
	// claims are keyed by veth name. An isolated slot keeps its claim, so that it still notices a failover.
	claims map[string]epochClaim
	// yielded has the time until which each claim is yielded. It outlasts a firewall reload, which empties the set.
	yielded map[epochClaim]time.Time
	exists  bool
	applied *appliedTable
}

func (e *epochs) isYielded(claim epochClaim) bool { return time.Now().Before(e.yielded[claim]) }

func (n names) epochTable() *nftables.Table {
	return &nftables.Table{Name: n.table(), Family: nftables.TableFamilyARP}
}

// adoptEpochs continues with the state of a previous process. It drops the claims of slots that have no
// veth, which come from a saved ruleset.
func (s *shared) adoptEpochs(stored epochs) {
	maps.DeleteFunc(stored.claims, func(veth string, _ epochClaim) bool { return s.view.index(veth) == 0 })
	s.epochs = stored
	s.forgetFormerClaims()
}

func (s *shared) forgetFormerClaims() {
	current := slices.Collect(maps.Values(s.epochs.claims))
	maps.DeleteFunc(s.epochs.yielded, func(claim epochClaim, _ time.Time) bool { return !slices.Contains(current, claim) })
}

// setEpoch changes the slot's claim, which may be zero. Call it after setPublic.
func (s *shared) setEpoch(slot int, claim epochClaim) error {
	name := s.network.veth(slot)
	previous := s.epochs.claims
	next := maps.Clone(previous)
	next[name] = claim
	holders := map[netip.Addr]string{}
	for veth, a := range s.public {
		holders[a] = veth
	}
	// The claim of an isolated slot must not silence another VM that has since received the address.
	maps.DeleteFunc(next, func(veth string, c epochClaim) bool {
		holder, held := holders[c.Address]
		return c == epochClaim{} || (held && holder != veth)
	})
	if maps.Equal(next, previous) {
		return nil
	}
	s.epochs.claims = next
	if err := s.ensureEpochTable(); err != nil {
		s.epochs.claims = previous // roll back so that the next call retries
		return err
	}
	s.forgetFormerClaims()
	if next[name] != previous[name] {
		// The VM may have been on another host in between.
		maps.DeleteFunc(s.announced, func(e entry, _ string) bool { return e.addr == claim.Address })
	}
	return nil
}

// ensureEpochTable writes or deletes the ARP table. Unchanged claims stay yielded.
func (s *shared) ensureEpochTable() (err error) {
	e := &s.epochs
	table := s.network.epochTable()
	if len(e.claims) == 0 {
		return s.deleteEpochTable()
	}
	rules := epochRules{Uplinks: s.info.uplinks, Claims: e.claims}
	e.applied, err = s.network.host.ensureTable(table, e.applied, digest(rules), func(r *ruleset) {
		r.err = s.readYielded()
		rules.build(r, e.yielded)
	})
	if err != nil {
		return fmt.Errorf("install the ARP rules for failover: %w", err)
	}
	e.exists = true
	return nil
}

func (s *shared) deleteEpochTable() error {
	if !s.epochs.exists {
		return nil // the kernel may lack the family
	}
	if err := s.network.host.deleteTable(s.network.epochTable()); err != nil {
		return fmt.Errorf("remove the ARP rules for failover: %w", err)
	}
	s.epochs.exists = false
	s.epochs.applied = nil
	return nil
}

// noteYielded is readYielded for a caller that does not hold s.mu.
func (s *shared) noteYielded() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.readYielded()
}

// readYielded records the claims that the kernel has yielded. The kernel does not report them by itself.
func (s *shared) readYielded() error {
	if len(s.epochs.claims) == 0 {
		return nil
	}
	stored, err := s.network.host.readEpochTable(s.network.epochTable())
	if err != nil {
		return err
	}
	for veth, claim := range s.epochs.claims {
		if !stored.isYielded(claim) {
			continue
		}
		if !s.epochs.isYielded(claim) {
			s.network.Log.Warn("a VM has failed over to another host; no longer answering for its address", "link", veth, "address", claim.Address)
		}
		s.epochs.yielded[claim] = stored.yielded[claim]
	}
	return nil
}

// hasYielded reports whether the kernel has yielded a. The caller holds s.mu.
func (s *shared) hasYielded(a netip.Addr) (bool, error) {
	for _, claim := range s.epochs.claims {
		if claim.Address == a {
			err := s.readYielded()
			return s.epochs.isYielded(claim), err
		}
	}
	return false, nil
}

// epochRules holds the inputs of the ARP table.
type epochRules struct {
	Uplinks []string
	Claims  map[string]epochClaim
}

// An element of claimSet is a veth name, an address and a tag, which is padded to a multiple of four bytes.
const (
	claimAddressOffset = unix.IFNAMSIZ
	claimTagOffset     = claimAddressOffset + 4
	claimBytes         = claimTagOffset + 8
)

// build writes the table. yieldedUntil has the initial elements of yieldedSet.
func (e epochRules) build(r *ruleset, yieldedUntil map[epochClaim]time.Time) {
	const hookIn, hookOut = 0, 1
	var claims, addresses []nftables.SetElement
	for veth, claim := range e.Claims {
		claims = append(claims, nftables.SetElement{Key: slices.Concat(ifname(veth), claim.Address.AsSlice(), claim.Tag[:], []byte{0, 0})})
		if left := time.Until(yieldedUntil[claim]); left >= time.Second {
			addresses = append(addresses, nftables.SetElement{Key: claim.Address.AsSlice(), Timeout: left})
		}
	}
	r.set(&nftables.Set{Name: claimSet, KeyType: nftables.MustConcatSetType(nftables.TypeIFName, nftables.TypeIPAddr, nftables.TypeEtherAddr)}, claims)
	yielded := r.set(&nftables.Set{
		Name: yieldedSet, KeyType: nftables.TypeIPAddr, KeyByteOrder: binaryutil.BigEndian,
		Dynamic: true, HasTimeout: true, Timeout: yieldTimeout, Size: maxSlot,
	}, addresses)
	load := func(offset, length uint32) expr.Any {
		return &expr.Payload{DestRegister: 1, Base: expr.PayloadBaseNetworkHeader, Offset: offset, Len: length}
	}

	// Only the LAN is trusted: a guest on a private bridge can also send ARP packets to the host.
	probes := r.chain("from_uplink")
	input := r.hook("input", nftables.ChainTypeFilter, nftables.ChainHookRef(hookIn), nftables.ChainPriorityFilter, nftables.ChainPolicyAccept)
	for _, uplink := range e.Uplinks {
		r.rule(input, iif(uplink), jump(probes))
	}
	for _, veth := range slices.Sorted(maps.Keys(e.Claims)) {
		claim := e.Claims[veth]
		r.rule(probes, []expr.Any{
			load(arpTargetOffset, 4), compare(expr.CmpOpEq, claim.Address.AsSlice()...),
			load(arpTargetMACOffset, tagHashBytes), compare(expr.CmpOpEq, claim.Tag[:tagHashBytes]...),
			load(arpTargetMACOffset+tagHashBytes, 2), compare(expr.CmpOpGt, claim.Tag[tagHashBytes:]...),
			load(arpTargetOffset, 4), &expr.Dynset{SrcRegKey: 1, SetName: yielded.Name, SetID: yielded.ID, Operation: unix.NFT_DYNSET_OP_UPDATE},
		})
	}

	// Filtering replies instead of requests also catches those that the kernel has delayed.
	output := r.hook("output", nftables.ChainTypeFilter, nftables.ChainHookRef(hookOut), nftables.ChainPriorityFilter, nftables.ChainPolicyAccept)
	r.rule(output, []expr.Any{load(arpSenderOffset, 4), &expr.Lookup{SourceRegister: 1, SetName: yielded.Name, SetID: yielded.ID}}, drop())
}

// readEpochTable returns the kernel's state, which is empty if the table does not exist.
func (n *namespace) readEpochTable(table *nftables.Table) (epochs, error) {
	stored := epochs{claims: map[string]epochClaim{}, yielded: map[epochClaim]time.Time{}}
	conn, err := nftables.New(nftables.WithNetNSFd(n.fd))
	if err != nil {
		return stored, fmt.Errorf("open nftables: %w", err)
	}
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
			return stored, fmt.Errorf("read set %s of table arp %s: %w", name, table.Name, err)
		}
		stored.exists = true
	}
	expiry := map[netip.Addr]time.Time{}
	for _, e := range elements[yieldedSet] {
		expiry[addrOf(e.Key)] = time.Now().Add(e.Expires)
	}
	for _, e := range elements[claimSet] {
		if len(e.Key) != claimBytes {
			continue
		}
		claim := epochClaim{addrOf(e.Key[claimAddressOffset:claimTagOffset]), epochTag(e.Key[claimTagOffset:])}
		stored.claims[strings.TrimRight(string(e.Key[:claimAddressOffset]), "\x00")] = claim
		if until, ok := expiry[claim.Address]; ok {
			stored.yielded[claim] = until
		}
	}
	return stored, nil
}
