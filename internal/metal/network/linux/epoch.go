package linux

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"math"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/google/nftables"

	"freehold.dev/freehold/internal/metal/network"
)

// A host whose processes are dead or frozen still answers ARP requests for its VMs and forwards their traffic.
// To silence it after a failover, the VM's new host broadcasts the VM's epoch, in probes and in notices. When the
// kernel sees a higher epoch than its own, it yields the claim: an nftables rule adds it to a set, and others
// drop the packets for that set.
//
// The broadcasts are unauthenticated, so each affects only what the VM has on the LAN that it arrives from. Only
// a running daemon ends a yield, so a forged broadcast does no lasting harm, and a genuine one stays in effect even if
// its sender dies.

// yieldRounds is the number of rounds that a claim stays yielded after the last broadcast. Counting rounds instead of
// elapsed time lets a daemon that was stopped or frozen isolate its stale VMs before their yields end.
const yieldRounds = int(10 * time.Minute / roundDuration)

// errYielded is the fault of a VM while one of its claims is yielded.
var errYielded = errors.New("the host is dropping traffic of the virtual machine, because another machine on the LAN reports that it has failed over; " +
	"traffic resumes 10 minutes after the last report")

// epochTag is a hash of a VM's ID, followed by its epoch in network byte order. It is zero for a VM with
// a local boot disk.
type epochTag [6]byte

const tagHashBytes = 4

// newEpochTag returns the zero tag unless epoch is positive.
func newEpochTag(id string, epoch int) (tag epochTag) {
	if epoch <= 0 {
		return tag
	}
	hash := sha256.Sum256([]byte(id))
	copy(tag[:], hash[:tagHashBytes])
	binary.BigEndian.PutUint16(tag[tagHashBytes:], uint16(min(epoch, math.MaxUint16)))
	return tag
}

func (t epochTag) hasFailedOver() bool { return binary.BigEndian.Uint16(t[tagHashBytes:]) > 1 }

// epochClaim is the public address or one bridged NIC of a VM in one epoch.
type epochClaim struct {
	// Link is the name of the VM's veth or of the NIC's port.
	Link string
	// Address is set for a veth, and MAC for a port.
	Address netip.Addr
	MAC     [6]byte
	Tag     epochTag
}

func (c epochClaim) isBridged() bool { return !c.Address.IsValid() }

// subject returns the address that the claim is about.
func (c epochClaim) subject() []byte {
	if c.isBridged() {
		return c.MAC[:]
	}
	return c.Address.AsSlice()
}

// epochClaims returns the claims of want, which has none without an epoch.
func (n names) epochClaims(want network.Attachment) (all []epochClaim) {
	if want.Epoch <= 0 {
		return nil
	}
	tag := newEpochTag(want.ID, want.Epoch)
	if want.Spec.PublicIPv4.IsValid() {
		all = append(all, epochClaim{Link: n.veth(want.Slot), Address: want.Spec.PublicIPv4, Tag: tag})
	}
	for _, nic := range want.Bridged {
		claim := epochClaim{Link: n.port(want.Slot, nic.Index), Tag: tag}
		mac, _ := net.ParseMAC(nic.MAC) // the spec has been validated
		copy(claim.MAC[:], mac)
		all = append(all, claim)
	}
	return all
}

func (n names) claimSlot(c epochClaim) int {
	parse := n.vethSlot
	if c.isBridged() {
		parse = n.portSlot
	}
	slot, _ := parse(c.Link)
	return slot
}

// yield is what is known about a claim for which the kernel has seen a higher epoch.
type yield struct {
	heardAt time.Time
	// quietRounds counts the rounds since then.
	quietRounds int
}

// epochs is the state of the host's epoch tables.
type epochs struct {
	// claims are keyed by link. An isolated slot keeps its claims, so that it still notices a failover.
	claims map[string]epochClaim
	// yields outlast a firewall reload, which empties the sets.
	yields map[epochClaim]yield
	// tables has a key for each table that exists. A table exists only while it has claims.
	tables map[nftables.TableFamily]*appliedTable
	// notifiedAt has the time of the last notice for each claim.
	notifiedAt map[epochClaim]time.Time
}

func (e *epochs) isYielded(claim epochClaim) bool {
	y, ok := e.yields[claim]
	return ok && y.quietRounds < yieldRounds
}

// claimsIn returns the claims that the table of a family has, sorted by link.
func (e *epochs) claimsIn(family nftables.TableFamily) (all []epochClaim) {
	for _, link := range slices.Sorted(maps.Keys(e.claims)) {
		claim := e.claims[link]
		if claim.isBridged() == (family == nftables.TableFamilyBridge) {
			all = append(all, claim)
		}
	}
	return all
}

// adoptEpochs continues with the state of a previous process. It drops the claims whose link is missing, which come
// from a saved ruleset.
func (s *shared) adoptEpochs(stored epochs) {
	maps.DeleteFunc(stored.claims, func(link string, _ epochClaim) bool { return s.view.index(link) == 0 })
	s.epochs = stored
	s.forgetFormerClaims()
}

func (s *shared) forgetFormerClaims() {
	e := &s.epochs
	maps.DeleteFunc(e.yields, func(c epochClaim, _ yield) bool { return e.claims[c.Link] != c })
	maps.DeleteFunc(e.notifiedAt, func(c epochClaim, _ time.Time) bool { return e.claims[c.Link] != c })
	s.publishYields()
}

func (s *shared) publishYields() {
	slots := map[int]bool{}
	for claim := range s.epochs.yields {
		if s.epochs.isYielded(claim) {
			slots[s.network.claimSlot(claim)] = true
		}
	}
	s.yieldedSlots.Store(&slots)
}

// yieldFault returns errYielded while a claim of the slot is yielded. It does not block.
func (s *shared) yieldFault(slot int) error {
	if slots := s.yieldedSlots.Load(); slots != nil && (*slots)[slot] {
		return errYielded
	}
	return nil
}

// setClaims replaces the slot's claims. Call it after setPublic.
func (s *shared) setClaims(slot int, claims []epochClaim) error {
	previous := s.epochs.claims
	next := maps.Clone(previous)
	maps.DeleteFunc(next, func(_ string, c epochClaim) bool { return s.network.claimSlot(c) == slot })
	for _, claim := range claims {
		next[claim.Link] = claim
	}
	holders := map[netip.Addr]string{}
	for veth, a := range s.public {
		holders[a] = veth
	}
	// The claim of an isolated slot must not silence another VM that has since received the address.
	maps.DeleteFunc(next, func(link string, c epochClaim) bool {
		holder, held := holders[c.Address]
		return held && holder != link
	})
	if maps.Equal(next, previous) {
		return nil
	}
	s.epochs.claims = next
	if err := s.ensureEpochTables(); err != nil {
		s.epochs.claims = previous // roll back so that the next call retries
		return err
	}
	s.forgetFormerClaims()
	veth := s.network.veth(slot)
	if next[veth] != previous[veth] {
		// The VM may have been on another host in between.
		maps.DeleteFunc(s.announced, func(e entry, _ string) bool { return e.addr == next[veth].Address })
	}
	return nil
}

// ensureEpochTables writes or deletes the epoch tables. Unchanged claims stay yielded.
func (s *shared) ensureEpochTables() (err error) {
	for _, family := range epochFamilies {
		err = errors.Join(err, s.ensureEpochTable(family))
	}
	return err
}

func (s *shared) ensureEpochTable(family nftables.TableFamily) error {
	e := &s.epochs
	rules := epochRules{Prefix: s.network.Prefix, Uplinks: s.info.uplinks, Claims: e.claimsIn(family)}
	if len(rules.Claims) == 0 {
		return s.deleteEpochTable(family)
	}
	yielded := slices.DeleteFunc(slices.Clone(rules.Claims), func(c epochClaim) bool { return !e.isYielded(c) })
	applied, err := s.network.host.ensureTable(s.network.epochTable(family), e.tables[family], digest([]any{rules, yielded}), func(r *ruleset) {
		r.err = s.readYields()
		rules.build(r, e)
	})
	if err != nil {
		return fmt.Errorf("install the %s rules for failover: %w", epochFamilyName(family), err)
	}
	e.tables[family] = applied
	return nil
}

func (s *shared) deleteEpochTable(family nftables.TableFamily) error {
	if _, exists := s.epochs.tables[family]; !exists {
		return nil // the kernel may lack the family
	}
	if err := s.network.host.deleteTable(s.network.epochTable(family)); err != nil {
		return fmt.Errorf("remove the %s rules for failover: %w", epochFamilyName(family), err)
	}
	delete(s.epochs.tables, family)
	return nil
}

// ageYields counts a round, and ends the yields that have been quiet for yieldRounds.
func (s *shared) ageYields() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	e := &s.epochs
	if err := s.readYields(); err != nil || len(e.yields) == 0 {
		return err
	}
	for claim, y := range e.yields {
		y.quietRounds++
		e.yields[claim] = y
		if y.quietRounds == yieldRounds {
			s.network.Log.Warn("the failover notices for a VM have stopped; passing its traffic again", "link", claim.Link)
		}
	}
	if err := s.ensureEpochTables(); err != nil {
		return err
	}
	s.publishYields()
	return nil
}

// readYields records the claims that the kernel has yielded. The kernel does not report them by itself.
func (s *shared) readYields() error {
	// precision covers the rounding of the kernel's timers and the time that a read takes.
	const precision = time.Second
	e := &s.epochs
	stored, err := s.network.readEpochTables(slices.Collect(maps.Keys(e.tables)))
	if err != nil {
		return err
	}
	for claim, y := range stored.yields {
		heardAgain := y.heardAt.After(e.yields[claim].heardAt.Add(precision))
		if e.claims[claim.Link] != claim || !heardAgain {
			continue
		}
		if !e.isYielded(claim) {
			s.network.Log.Warn("a VM has failed over to another host; dropping its traffic", "link", claim.Link)
		}
		e.yields[claim] = y
		s.publishYields()
	}
	return nil
}

// hasYielded reports whether the kernel has yielded a. The caller holds s.mu.
func (s *shared) hasYielded(a netip.Addr) (bool, error) {
	for _, claim := range s.epochs.claims {
		if claim.Address == a {
			err := s.readYields()
			return s.epochs.isYielded(claim), err
		}
	}
	return false, nil
}
