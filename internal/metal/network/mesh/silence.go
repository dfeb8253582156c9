package mesh

import (
	"time"

	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	metalv1 "freehold.dev/freehold/api/metal"
)

// silenceTimeout is longer than two keepalive intervals, so that one lost packet does not matter.
const silenceTimeout = time.Minute

// contact holds a peer's counters, and when each was seen to change. WireGuard's handshake time is
// only compared with itself, because the wall clock can jump.
type contact struct {
	received                int64
	handshake               time.Time
	receivedAt, handshakeAt time.Time
}

// silent reports whether the peer has sent nothing, or has had no session, for silenceTimeout. The
// latter reveals a one-way filter, through which one side still receives attempts at a handshake.
func (c contact) silent(now time.Time) bool {
	sessionEnd := c.handshakeAt
	if !c.handshake.IsZero() {
		sessionEnd = sessionEnd.Add(sessionTimeout)
	}
	return now.Sub(c.receivedAt) >= silenceTimeout || now.Sub(sessionEnd) >= silenceTimeout
}

// SilentPeers returns the names of the peers that, as of the last Ensure, had sent nothing or had no
// session for a minute. A link is broken only if both ends say so: receiving a keepalive postpones
// sending one, so an idle link can be silent in one direction.
func (m *Mesh) SilentPeers() []string {
	if names := m.silent.Load(); names != nil {
		return *names
	}
	return nil
}

// observe updates the silent peers from the device's counters. The caller holds the mutex.
func (m *Mesh) observe(current []wgtypes.Peer, peers []metalv1.Peer, now time.Time) {
	contacts := make(map[string]contact, len(current))
	for _, p := range current {
		key := p.PublicKey.String()
		c, known := m.contacts[key]
		if !known || c.received != p.ReceiveBytes {
			c.received = p.ReceiveBytes
			c.receivedAt = now
		}
		if !known || !c.handshake.Equal(p.LastHandshakeTime) {
			c.handshake = p.LastHandshakeTime
			c.handshakeAt = now
		}
		contacts[key] = c
	}
	var silent []string
	for _, p := range peers {
		if c, ok := contacts[p.PublicKey]; ok && c.silent(now) {
			silent = append(silent, p.Node)
		}
	}
	m.contacts = contacts
	m.silent.Store(&silent)
}
