package linux

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"maps"
	"math"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/vishvananda/netlink"

	"freehold.dev/freehold/internal/metal/network"
)

// A host whose processes are dead or frozen still answers ARP requests for its VMs and forwards their traffic.
// To silence it after a failover, the VM's new host broadcasts the VM's epoch, in probes and in notices. When the
// kernel sees a higher epoch than its own, it yields the claim: a tc filter notes that in a BPF map, and others
// drop the claim's packets.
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
	// broadcasts is the kernel's count when it was last read.
	broadcasts uint64
	// quietRounds counts the rounds since it last changed.
	quietRounds int
}

// epochs is the state of the host's claims.
type epochs struct {
	// claims are keyed by link. An isolated slot keeps its claims, so that it still notices a failover.
	claims map[string]epochClaim
	yields map[epochClaim]yield
	// notifiedAt has the time of the last notice for each claim.
	notifiedAt map[epochClaim]time.Time
	filters    epochFilters
}

func (e *epochs) isYielded(claim epochClaim) bool {
	y, ok := e.yields[claim]
	return ok && y.quietRounds < yieldRounds
}

// adoptEpochs continues with the state of a previous process. It drops the claims whose link is missing.
func (s *shared) adoptEpochs(v *view) error {
	e := &s.epochs
	e.filters.names = s.network.names
	if err := e.filters.adopt(v); err != nil {
		return err
	}
	stored, err := e.filters.read()
	if err != nil {
		return err
	}
	e.claims = map[string]epochClaim{}
	e.yields = map[epochClaim]yield{}
	e.notifiedAt = map[epochClaim]time.Time{}
	for key, value := range stored {
		claim := value.claim(key)
		if v.index(claim.Link) != 0 {
			e.claims[claim.Link] = claim
		}
	}
	s.recordYields(stored)
	return nil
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
	if err := s.ensureClaims(); err != nil {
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

// ensureClaims writes the claims to the kernel. Unchanged claims stay yielded. The uplinks lose their filters with
// the last claim to a public address.
func (s *shared) ensureClaims() error {
	e := &s.epochs
	if err := e.filters.load(); err != nil {
		return err
	}
	stored, err := e.filters.read()
	if err != nil {
		return err
	}
	s.recordYields(stored)
	if err := e.filters.write(stored, s.claimEntries()); err != nil {
		return err
	}
	maps.DeleteFunc(e.yields, func(c epochClaim, _ yield) bool { return !e.isYielded(c) })
	var uplinks []probeLink
	hasAddress := slices.ContainsFunc(slices.Collect(maps.Values(e.claims)), func(c epochClaim) bool { return !c.isBridged() })
	if hasAddress {
		uplinks = s.inspectLAN().uplinks
	}
	return e.filters.pruneUplinks(s.view, uplinks)
}

// ensureRoutedFilters installs the epoch filters on a veth and, if it has a claim, on the uplinks. Every veth needs
// them, because a stale VM can send to its neighbors.
func (s *shared) ensureRoutedFilters(veth netlink.Link) error {
	f := &s.epochs.filters
	if err := f.veth.ensureFiltersAs(f.id, s.view, veth); err != nil {
		return err
	}
	if _, claimed := s.epochs.claims[veth.Attrs().Name]; !claimed {
		return nil
	}
	for _, uplink := range s.inspectLAN().uplinks {
		f.uplinks[uplink.Attrs().Index] = true
		if err := f.uplink.ensureFiltersAs(f.id, s.view, uplink.Link); err != nil {
			return err
		}
	}
	return nil
}

// checkRoomOnUplinks returns a [*network.FilterError] if an uplink cannot take the epoch filters.
func (s *shared) checkRoomOnUplinks() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.refresh(); err != nil {
		return err
	}
	for _, uplink := range s.inspectLAN().uplinks {
		if err := s.view.checkRoomForFilters(uplink.Link); err != nil {
			return err
		}
	}
	return nil
}

// claimEntries returns what the BPF map should contain.
func (s *shared) claimEntries() map[claimKey]claimValue {
	e := &s.epochs
	entries := map[claimKey]claimValue{}
	for _, link := range slices.Sorted(maps.Keys(e.claims)) {
		claim := e.claims[link]
		index := s.view.index(link)
		if claim.isBridged() && index == 0 {
			continue // creating the port causes a repair
		}
		key, value := claim.entry(index)
		// An isolated slot and one on standby can claim the same address. Only the former may be stale.
		_, taken := entries[key]
		if taken && !s.network.Isolated(s.network.claimSlot(claim)) {
			continue
		}
		if e.isYielded(claim) {
			value.Broadcasts = e.yields[claim].broadcasts
		}
		entries[key] = value
	}
	return entries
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
	if err := s.ensureClaims(); err != nil {
		return err
	}
	s.publishYields()
	return nil
}

// readYields records the claims that the kernel has yielded. The kernel does not report them by itself.
func (s *shared) readYields() error {
	stored, err := s.epochs.filters.read()
	if err != nil {
		return err
	}
	s.recordYields(stored)
	return nil
}

// recordYields starts or renews the yield of each claim whose count of broadcasts has grown.
func (s *shared) recordYields(stored map[claimKey]claimValue) {
	e := &s.epochs
	for key, value := range stored {
		claim := value.claim(key)
		heardAgain := value.Broadcasts > e.yields[claim].broadcasts
		if e.claims[claim.Link] != claim || !heardAgain {
			continue
		}
		if !e.isYielded(claim) {
			s.network.Log.Warn("a VM has failed over to another host; dropping its traffic", "link", claim.Link)
		}
		e.yields[claim] = yield{broadcasts: value.Broadcasts}
		s.publishYields()
	}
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
