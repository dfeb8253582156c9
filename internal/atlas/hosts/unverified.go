package hosts

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
)

const (
	// maxUnverifiedChangeBytes limits what a host can make the server store about each other host.
	maxUnverifiedChangeBytes = 16 << 10
	// maxUnverifiedHosts limits the names that a host can make the server look up.
	maxUnverifiedHosts = 10_000
)

// decodeUnverifiedRoster returns the roster in a record that anyone may have written. Times in the future
// become the present, so that they cannot outlast a later decision of the operator.
func decodeUnverifiedRoster(record string, now time.Time) roster {
	var r roster
	if !atlas.DecodeUnverified(record, &r) || len(r.Hosts) > maxUnverifiedHosts || len(r.Removed) > maxUnverifiedHosts {
		return roster{}
	}
	for name, at := range r.Removed {
		if at.After(now) {
			r.Removed[name] = now
		}
	}
	for _, entry := range r.Hosts {
		if entry != nil && entry.RegisteredAt.After(now) {
			entry.RegisteredAt = now
		}
	}
	return r
}

// unverifiedChangeOf returns what the unverified roster says about a stored host, or nil.
func (t *testimony) unverifiedChangeOf(host *atlas.Host) *atlas.UnverifiedChange {
	change := &atlas.UnverifiedChange{Reporter: t.host, Generation: host.Generation}
	listed := t.unverified.Hosts[host.Name]
	if at := t.unverified.Removed[host.Name]; removalIsLatest(&atlas.EvidenceStatus{Entry: listed, RemovedAt: at}) {
		change.RemovedAt = at
		return change
	}
	if listed == nil {
		return nil
	}
	change.Entry = new(*listed)
	change.Entry.Labels = nil
	// Only a host's own entry has its registration. The reporter's peer shows the part that the mesh depends on.
	r := &change.Entry.Registration
	if !r.Address.IsValid() {
		*r = host.Status.Registration
	}
	r.Address = listed.API.Addr()
	r.APIPort = int(listed.API.Port())
	if i := slices.IndexFunc(t.peers, func(p metalv1.Peer) bool { return p.Node == host.Name }); i >= 0 {
		r.MeshPublicKey = t.peers[i].PublicKey
		if endpoint, err := netip.ParseAddrPort(t.peers[i].Endpoint); err == nil {
			r.MeshPort = int(endpoint.Port())
		}
	}
	if data, err := json.Marshal(change); err != nil || len(data) > maxUnverifiedChangeBytes {
		return nil
	}
	return change
}

// addUnverified adds change, which may be nil, to the evidence of a stored host if it contradicts the database.
func (d *dossier) addUnverified(change *atlas.UnverifiedChange) {
	if change == nil {
		return
	}
	if change.Entry != nil {
		d.addPlacement(change.Entry)
	}
	if !d.isPending(change) {
		return
	}
	e := &d.evidence
	if _, differs := d.assuming(change).finding(nil); !differs {
		return
	}
	if e.Unverified != nil && !d.outranks(change, e.Unverified) {
		return
	}
	e.Unverified = change
	if change.Entry != nil && !sameMachine(change.Entry, entryOf(d.host)) {
		e.Detached = true
	}
}

// isPending reports whether change is later than the stored host, and no signed record overrides it.
func (d *dossier) isPending(change *atlas.UnverifiedChange) bool {
	hasSigned := d.evidence.Entry != nil || !d.evidence.RemovedAt.IsZero()
	switch {
	case d.host == nil || hasSigned:
		return false
	case change.Entry == nil:
		return !change.RemovedAt.Before(d.host.Status.RegisteredAt)
	}
	return d.isNews(change.Entry)
}

// outranks reports whether a replaces b. A removal outranks a join, and a join outranks a change of settings,
// whatever their times. Otherwise a removed host could hide its removal behind a harmless change.
func (d *dossier) outranks(a, b *atlas.UnverifiedChange) bool {
	if a.Entry == nil || b.Entry == nil {
		return b.Entry != nil
	}
	if aRejoined, bRejoined := d.assuming(a).rejoined(), d.assuming(b).rejoined(); aRejoined != bRejoined {
		return aRejoined
	}
	return a.Entry.Compare(b.Entry) > 0
}

// assuming returns a copy of d in which change counts as signed. It must not be saved until it is resolved.
func (d *dossier) assuming(change *atlas.UnverifiedChange) *dossier {
	assumed := *d
	assumed.evidence.Entry = change.Entry
	assumed.evidence.RemovedAt = change.RemovedAt
	assumed.evidence.Generation = change.Generation
	return &assumed
}

// findingToResolve returns the finding for the operator, whether it differs from the database at all, and the
// dossier to which its resolution applies. probeErr is as for [dossier.finding].
func (d *dossier) findingToResolve(probeErr error) (f meta.Finding, differs bool, subject *dossier) {
	change, announced := d.evidence.Unverified, d.evidence.Announced
	// A certificate proves its join, so an unverified change can only add to that.
	isRelevant := change != nil && (announced == nil || sameMachine(announced, cmp.Or(change.Entry, &atlas.HostEntry{})))
	if !isRelevant {
		f, differs = d.finding(probeErr)
		return f, differs, d
	}
	subject = d.assuming(change)
	f, differs = subject.finding(probeErr)
	f.Message = fmt.Sprintf("host %s has a record that cannot be verified and may be forged, according to which %s", change.Reporter, f.Message)
	if subject.rejoined() {
		f.Accept.Refusal = `an unverified record cannot admit a machine to the mesh; give the host the settings that it should have, ` +
			`and run "metald join --force" on it with a new token; if its fingerprint differs, first delete it with force`
	}
	return f, differs, subject
}

// unverifiedChange returns what only an unverified record says about the named host, or nil.
func (h *history) unverifiedChange(name string) *atlas.UnverifiedChange {
	if e := h.evidence[name]; e != nil {
		return e.Unverified
	}
	return nil
}

// mayBeRemoved reports whether an unverified record says that the named host was removed.
func (h *history) mayBeRemoved(name string) bool {
	change := h.unverifiedChange(name)
	return change != nil && change.Entry == nil
}

// isUndecided reports whether the operator has yet to decide on what an unverified record or a peer says
// about the named host.
func (h *history) isUndecided(name string) bool {
	e := h.evidence[name]
	return e != nil && (e.Unverified != nil || e.Foreign != nil)
}

// hasUnverifiedChanges reports whether any host has an unverified change.
func (h *history) hasUnverifiedChanges() bool {
	for _, e := range h.evidence {
		if e.Unverified != nil {
			return true
		}
	}
	return false
}
