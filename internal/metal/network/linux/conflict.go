package linux

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"freehold.dev/freehold/internal/metal/network"
)

const (
	// roundDuration is how long the host listens after it has probed for some of its public addresses.
	roundDuration = time.Second
	// conflictsFile holds the current conflicts, in Config.BaseDir. Without it, their VMs would look
	// healthy after a restart until it is their turn to be probed for.
	conflictsFile = "address-conflicts.json"
)

// AddressFault returns a [*network.ConflictError] while another machine uses the public address a of a
// VM on this host, and otherwise nil.
func (n *Network) AddressFault(a netip.Addr) error {
	if rival, ok := (*n.conflicts.Load())[a]; ok {
		return &network.ConflictError{Address: a, Owner: rival}
	}
	return nil
}

// watchAddresses looks for other users of the host's public addresses until ctx is done. It holds no
// lock while it listens.
func (n *Network) watchAddresses(ctx context.Context) {
	cs := claims{}
	for a, rival := range *n.conflicts.Load() {
		cs[a] = claim{rival: rival, sightings: minSightings}
	}
	var rounds health
	for ctx.Err() == nil {
		end := time.Now().Add(roundDuration)
		err := errors.Join(n.shared.sendNotices(), n.probeRound(ctx, cs))
		newFault := rounds.record(err)
		if newFault {
			n.Log.Warn("failed to check for address conflicts or to send failover notices; retrying", "error", err)
		}
		n.setConflicts(cs.conflicts())
		pause(ctx, time.Until(end))
	}
}

// probeRound probes for the addresses that are due, and announces those whose rival has left.
func (n *Network) probeRound(ctx context.Context, cs claims) error {
	if err := n.shared.ageYields(); err != nil {
		return err
	}
	plan := n.shared.planRound(cs)
	if plan == nil {
		return nil
	}
	heard := make([]map[netip.Addr]string, len(plan.uplinks))
	var group errgroup.Group
	for i, link := range plan.uplinks {
		group.Go(func() (err error) {
			heard[i], err = n.findRivals(ctx, link, plan)
			if err != nil {
				return fmt.Errorf("probe on %s: %w", link.Attrs().Name, err)
			}
			return nil
		})
	}
	err := group.Wait()
	if err != nil {
		return err
	}
	rivals := plan.local
	for _, onLink := range heard {
		maps.Copy(rivals, onLink)
	}
	for _, a := range cs.endRound(plan.due, rivals) {
		err = errors.Join(err, n.shared.announceAgain(a))
	}
	return err
}

// roundPlan is what the host knows at the start of a round.
type roundPlan struct {
	lan
	// held has the addresses that the host answers for, which excludes those of VMs on standby and those
	// that it has yielded.
	held map[netip.Addr]bool
	due  []netip.Addr
	// tags has the tag for each held address of a VM that can fail over.
	tags map[netip.Addr]epochTag
	// local has the rivals that the host's own configuration shows.
	local map[netip.Addr]string
}

// planRound begins a round of cs. It returns nil if there is nothing to probe for, or if silence would
// prove nothing. It uses the cached state, which repairDrift keeps current.
func (s *shared) planRound(cs claims) *roundPlan {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.view == nil {
		return nil
	}
	plan := &roundPlan{held: map[netip.Addr]bool{}, tags: map[netip.Addr]epochTag{}, local: map[netip.Addr]string{}}
	for veth, a := range s.public {
		claim := s.epochs.claims[veth]
		if s.view.index(veth) != 0 && !s.epochs.isYielded(claim) {
			plan.held[a] = true
			plan.tags[a] = claim.Tag
		}
	}
	plan.due = cs.beginRound(plan.held)
	if len(plan.held) == 0 || s.findDownUplink() != nil {
		return nil
	}
	plan.lan = s.inspectLAN()
	for e := range s.view.state {
		if e.kind == address && plan.held[e.addr] {
			plan.local[e.addr] = ownerHost
		}
	}
	return plan
}

// ifHeld calls send with s.mu held, unless the host has released or yielded a. A later packet would
// disturb the host that the address has moved to.
func (s *shared) ifHeld(a netip.Addr, send func() error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.holds(a) {
		return nil
	}
	if yielded, err := s.hasYielded(a); err != nil || yielded {
		return err
	}
	return send()
}

// announceAgain corrects the neighbors that have learned another machine's MAC address for a.
func (s *shared) announceAgain(a netip.Addr) error {
	return s.ifHeld(a, func() (err error) {
		for _, link := range s.inspectLAN().uplinks {
			err = errors.Join(err, s.network.host.announce(link.Link, a))
		}
		return err
	})
}

// findRivals probes on link, and describes the other machines that use any held address in this round.
func (n *Network) findRivals(ctx context.Context, link probeLink, plan *roundPlan) (map[netip.Addr]string, error) {
	socket, err := n.host.openARP(link)
	if err != nil {
		return nil, err
	}
	defer socket.close()
	for _, a := range plan.due {
		if err := n.shared.ifHeld(a, func() error { return socket.ask(a, plan.tags[a]) }); err != nil {
			return nil, err
		}
	}
	stop := context.AfterFunc(ctx, socket.close)
	defer stop()
	askedAt := time.Now()
	rivals := map[netip.Addr]string{}
	err = socket.listen(roundDuration, func(p arpPacket) bool {
		// Ignore the replies that the probe before a start would miss, such as those of a slow ARP proxy.
		awaited := slices.Contains(plan.due, p.sender) && time.Since(askedAt) < probeCount*probeInterval
		unsolicited := !p.isReply || p.sender == p.target
		if (awaited || unsolicited) && plan.held[p.sender] && !plan.ownMACs[p.mac] {
			rivals[p.sender] = p.owner()
		}
		return true
	})
	return rivals, err
}

func (n *Network) loadConflicts() {
	var conflicts map[netip.Addr]string
	n.conflicts.Store(&conflicts)
	n.loadState(conflictsFile, &conflicts)
}

// setConflicts only logs a failure to store conflicts, because probes correct an outdated file.
func (n *Network) setConflicts(conflicts map[netip.Addr]string) {
	previous := n.conflicts.Swap(&conflicts)
	if maps.Equal(*previous, conflicts) {
		return
	}
	n.Log.Warn("the public addresses that other machines use have changed", "conflicts", conflicts)
	if err := n.storeState(conflictsFile, conflicts); err != nil {
		n.Log.Warn("failed to store the address conflicts", "error", err)
	}
}
