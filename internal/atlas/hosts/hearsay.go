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
	// maxHearsayBytes limits what a host can make the server store about each other host.
	maxHearsayBytes = 16 << 10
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

// hearsayAbout returns what the unverified roster says about a stored host, or nil.
func (t *testimony) hearsayAbout(host *atlas.Host) *atlas.Hearsay {
	said := &atlas.Hearsay{Reporter: t.host, Generation: host.Generation}
	listed := t.unverified.Hosts[host.Name]
	if at := t.unverified.Removed[host.Name]; removalIsLatest(&atlas.EvidenceStatus{Entry: listed, RemovedAt: at}) {
		said.RemovedAt = at
		return said
	}
	if listed == nil {
		return nil
	}
	said.Entry = new(*listed)
	said.Entry.Labels = nil
	// Only a host's own entry has its registration. The reporter's peer shows the part that the mesh depends on.
	r := &said.Entry.Registration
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
	if data, err := json.Marshal(said); err != nil || len(data) > maxHearsayBytes {
		return nil
	}
	return said
}

// addHearsay adds said, which may be nil, to the evidence of a stored host if it contradicts the database.
func (d *dossier) addHearsay(said *atlas.Hearsay) {
	if said == nil {
		return
	}
	if said.Entry != nil {
		d.addPlacement(said.Entry)
	}
	if !d.isOpenQuestion(said) {
		return
	}
	e := &d.evidence
	if _, differs := d.assuming(said).finding(nil); !differs {
		return
	}
	if e.Hearsay != nil && !d.outranks(said, e.Hearsay) {
		return
	}
	e.Hearsay = said
	if said.Entry != nil && !sameMachine(said.Entry, entryOf(d.host)) {
		e.Detached = true
	}
}

// isOpenQuestion reports whether said is later than the stored host, and no signed record overrides it.
func (d *dossier) isOpenQuestion(said *atlas.Hearsay) bool {
	hasSigned := d.evidence.Entry != nil || !d.evidence.RemovedAt.IsZero()
	switch {
	case d.host == nil || hasSigned:
		return false
	case said.Entry == nil:
		return !said.RemovedAt.Before(d.host.Status.RegisteredAt)
	}
	return d.isNews(said.Entry)
}

// outranks reports whether a replaces b. A removal outranks a join, and a join outranks a change of settings,
// whatever their times. Otherwise a removed host could hide its removal behind a harmless change.
func (d *dossier) outranks(a, b *atlas.Hearsay) bool {
	if a.Entry == nil || b.Entry == nil {
		return b.Entry != nil
	}
	if aRejoined, bRejoined := d.assuming(a).rejoined(), d.assuming(b).rejoined(); aRejoined != bRejoined {
		return aRejoined
	}
	return a.Entry.Compare(b.Entry) > 0
}

// assuming returns a copy of d in which said counts as signed. It must not be saved until it is resolved.
func (d *dossier) assuming(said *atlas.Hearsay) *dossier {
	assumed := *d
	assumed.evidence.Entry = said.Entry
	assumed.evidence.RemovedAt = said.RemovedAt
	assumed.evidence.Generation = said.Generation
	return &assumed
}

// question returns the finding for the operator, whether it differs from the database at all, and the
// dossier to which its resolution applies. probeErr is as for [dossier.finding].
func (d *dossier) question(probeErr error) (f meta.Finding, differs bool, subject *dossier) {
	said, announced := d.evidence.Hearsay, d.evidence.Announced
	// A certificate proves its join, so hearsay can only add to that.
	isRelevant := said != nil && (announced == nil || sameMachine(announced, cmp.Or(said.Entry, &atlas.HostEntry{})))
	if !isRelevant {
		f, differs = d.finding(probeErr)
		return f, differs, d
	}
	subject = d.assuming(said)
	f, differs = subject.finding(probeErr)
	f.Message = fmt.Sprintf("host %s has a record that cannot be verified and may be forged, according to which %s", said.Reporter, f.Message)
	if subject.rejoined() {
		f.Accept.Refusal = `an unverified record cannot admit a machine to the mesh; give the host the settings that it should have, ` +
			`and run "metald join --force" on it with a new token; if its fingerprint differs, first delete it with force`
	}
	return f, differs, subject
}

// hearsay returns what only an unverified record says about the named host, or nil.
func (h *history) hearsay(name string) *atlas.Hearsay {
	if e := h.evidence[name]; e != nil {
		return e.Hearsay
	}
	return nil
}

// mayBeRemoved reports whether an unverified record says that the named host was removed.
func (h *history) mayBeRemoved(name string) bool {
	said := h.hearsay(name)
	return said != nil && said.Entry == nil
}

// isUndecided reports whether the operator has yet to decide on what an unverified record or a peer says
// about the named host.
func (h *history) isUndecided(name string) bool {
	e := h.evidence[name]
	return e != nil && (e.Hearsay != nil || e.Foreign != nil)
}

// hasHearsay reports whether there is hearsay about any host.
func (h *history) hasHearsay() bool {
	for _, e := range h.evidence {
		if e.Hearsay != nil {
			return true
		}
	}
	return false
}
