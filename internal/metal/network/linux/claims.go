package linux

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
)

const (
	// probesPerRound bounds the broadcasts of a host, however many VMs it has. Switches that inspect ARP
	// commonly disable a port that sends more than 15 packets per second, and a probe takes two.
	probesPerRound = 4
	// restRounds is the least number of rounds between the probes for an address that is not in doubt.
	restRounds = 10
	// A conflict begins once another machine has used the address in minSightings rounds, which the
	// handover in a migration does not last.
	minSightings = 3
	// A conflict ends after maxSilences unanswered probes in a row.
	maxSilences = 5
)

// claim is what is known about the other users of a public address that the host answers for.
type claim struct {
	// rival describes the last other machine that used the address.
	rival               string
	sightings, silences int
	// rest is the number of rounds until the next probe. It is negative if that is overdue.
	rest int
}

func (c claim) inConflict() bool { return c.sightings >= minSightings }

// inDoubt reports whether a conflict may be beginning or ending.
func (c claim) inDoubt() bool { return c.silences > 0 || (c.sightings > 0 && !c.inConflict()) }

// claims decides which addresses to probe for, and which are in conflict. It measures time in rounds.
type claims map[netip.Addr]claim

// beginRound forgets the addresses that are no longer held, and returns those to probe for.
func (cs claims) beginRound(held map[netip.Addr]bool) []netip.Addr {
	maps.DeleteFunc(cs, func(a netip.Addr, _ claim) bool { return !held[a] })
	var doubtful, rested []netip.Addr
	for a := range held {
		c := cs[a]
		c.rest--
		cs[a] = c
		if c.inDoubt() {
			doubtful = append(doubtful, a)
		} else if c.rest <= 0 {
			rested = append(rested, a)
		}
	}
	longestWait := func(a, b netip.Addr) int { return cmp.Or(cmp.Compare(cs[a].rest, cs[b].rest), a.Compare(b)) }
	slices.SortFunc(doubtful, longestWait)
	slices.SortFunc(rested, longestWait)
	due := slices.Concat(doubtful, rested)
	return due[:min(len(due), probesPerRound)]
}

// endRound records the rivals that were seen. It returns the addresses to announce because their rival
// has left, each in two rounds in case an announcement is lost.
func (cs claims) endRound(probed []netip.Addr, rivals map[netip.Addr]string) (regained []netip.Addr) {
	for a, rival := range rivals {
		cs[a] = claim{rival: rival, sightings: min(cs[a].sightings+1, minSightings), rest: cs[a].rest}
	}
	for _, a := range probed {
		c := cs[a]
		if c.sightings > 0 && rivals[a] == "" {
			c.silences++
		}
		if c.silences >= maxSilences-1 {
			regained = append(regained, a)
		}
		if c.silences == maxSilences {
			c = claim{}
		}
		c.rest = restRounds
		cs[a] = c
	}
	return regained
}

// conflicts returns the rival of each address that is in conflict.
func (cs claims) conflicts() map[netip.Addr]string {
	rivals := map[netip.Addr]string{}
	for a, c := range cs {
		if c.inConflict() {
			rivals[a] = c.rival
		}
	}
	return rivals
}
