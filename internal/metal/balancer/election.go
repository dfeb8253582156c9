package balancer

import (
	"net/netip"
	"slices"
	"time"
)

const (
	// heartbeatPort is a UDP port on the instances' mesh addresses, which the mesh protects from spoofing.
	heartbeatPort     = 112
	heartbeatInterval = time.Second
	// peerTimeout is how long a peer may be silent before it counts as dead.
	peerTimeout = 3 * time.Second
)

// heartbeat is what an instance tells its peers. It is sent in the layout of [encoding/binary].
type heartbeat struct {
	// Term is one more than the highest known term when an instance becomes active.
	Term   uint64
	Active bool
	// Eligible is false while the instance could not serve.
	Eligible bool
	// Provisional is set if the instance took the address while it may have been cut off from the LAN.
	Provisional bool
}

// election is what one instance knows about all.
type election struct {
	self netip.Addr
	// order lists all instances by preference.
	order []netip.Addr
	own   heartbeat
	// peers has the last heartbeat of each live peer.
	peers map[netip.Addr]heartbeat
	// listened is set once a live peer would have been heard.
	listened bool
}

// isolated reports whether the instance has peers, but hears none.
func (e election) isolated() bool { return e.listened && len(e.order) > 1 && len(e.peers) == 0 }

func (e election) hearsAll() bool { return len(e.peers) == len(e.order)-1 }

// inMinority reports whether most instances are silent.
func (e election) inMinority() bool { return 2*(len(e.peers)+1) < len(e.order) }

// wins reports whether the instance should answer for the address. Moving the address breaks its connections,
// so a preferred instance never takes it from an active one. Of two active ones, the later
// stays, unless only it is provisional.
func (e election) wins() bool {
	for address, peer := range e.peers {
		preferred := slices.Index(e.order, address) < slices.Index(e.order, e.self)
		prevails := peer.Term > e.own.Term || (peer.Term == e.own.Term && preferred)
		if peer.Provisional != e.own.Provisional {
			prevails = e.own.Provisional
		}
		if peer.Active && (!e.own.Active || prevails) {
			return false
		}
		if !e.own.Active && peer.Eligible && preferred {
			return false
		}
	}
	informed := e.listened || e.hearsAll()
	return e.own.Eligible && (e.own.Active || informed)
}
