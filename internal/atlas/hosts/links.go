package hosts

import (
	"fmt"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
)

// The reasons of the MeshConnected condition.
const (
	reasonPeersUnreachable = "PeersUnreachable"
	reasonIsolated         = "Isolated"
)

// reconnectPeriod is how long a host's links have to recover after an outage. The next keepalive takes
// up to 25 seconds, metald up to 30 to notice it, and the server one poll.
const reconnectPeriod = time.Minute + pollInterval

// linkReport is what a host last said about its links to its peers.
type linkReport struct {
	silent map[string]bool
	at     time.Time
	// healthySince is when the host began to report without gaps or faults, which would explain silence.
	healthySince time.Time
}

func (r linkReport) fresh(now time.Time) bool { return now.Sub(r.at) < gracePeriod }

// misses reports whether the host does not hear peer, although it has had time to reconnect.
func (r linkReport) misses(peer string) bool {
	return r.silent[peer] && r.at.Sub(r.healthySince) >= reconnectPeriod
}

// observeLinks records the silent peers in a member's report.
func (t *table) observeLinks(host *atlas.Host, report *metalv1.HostReport, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	m := t.members[host.Name]
	if m == nil {
		return
	}
	links := &m.links
	if !links.fresh(now) || len(report.Faults) > 0 || meshKeyChanged(&host.Status, report) {
		links.healthySince = now
	}
	links.at = now
	links.silent = map[string]bool{}
	for _, peer := range report.SilentPeers {
		if t.members[peer] != nil {
			links.silent[peer] = true
		}
	}
}

// brokenLinks describes the responding peers that neither hear a member nor are heard by it. The member
// is isolated if those are all that respond, and at least two: one link does not show which end is at fault.
func (t *table) brokenLinks(name string, now time.Time) (peers []string, isolated bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	own := t.members[name].links
	responding := 0
	for peer, m := range t.members {
		if peer == name || m.host == nil || !m.links.fresh(now) {
			continue
		}
		responding++
		if own.misses(peer) && m.links.misses(name) {
			r := &m.host.Status.Registration
			peers = append(peers, fmt.Sprintf("%s (%s, UDP port %d)", peer, r.Address, r.MeshPort))
		}
	}
	slices.Sort(peers)
	return peers, len(peers) >= 2 && len(peers) == responding
}

// meshCondition returns the host's MeshConnected condition after report, or nil if no link is broken.
func (x *session) meshCondition(report *metalv1.HostReport) *meta.Condition {
	if len(report.SilentPeers) == 0 {
		return nil
	}
	// A server that has just started cannot judge the links yet, so it keeps the earlier result.
	if time.Since(x.startedAt) < reconnectPeriod+gracePeriod {
		return meta.FindCondition(x.host.Status.Conditions, atlasv1.ConditionMeshConnected)
	}
	peers, isolated := x.table.brokenLinks(x.name, time.Now())
	if len(peers) == 0 {
		return nil
	}
	reason := reasonPeersUnreachable
	if isolated {
		reason = reasonIsolated
	}
	message := fmt.Sprintf("the mesh does not connect this host (UDP port %d) to %s, so their VMs cannot reach each other; "+
		"allow these ports in both directions, on the hosts and between them", x.host.Status.Registration.MeshPort, atlas.Abbreviate(peers, 5))
	return &meta.Condition{Type: atlasv1.ConditionMeshConnected, Status: meta.ConditionFalse, Reason: reason, Message: message}
}
