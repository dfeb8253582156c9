package hosts

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// maxForeignPeers limits the evidence that one host can create on its own word.
const maxForeignPeers = 1000

// dossier is everything that the database has about one host name.
type dossier struct {
	name string
	// host is nil if there is none.
	host    *atlas.Host
	removed removals
	// stored is nil if there is no evidence. evidence is a working copy of its status.
	stored   *atlas.Evidence
	evidence atlas.EvidenceStatus
}

func loadDossier(r store.Reader, name string) (*dossier, error) {
	removed, err := loadRemovals(r)
	if err != nil {
		return nil, err
	}
	return loadDossierWith(r, name, removed)
}

func loadDossierWith(r store.Reader, name string, removed removals) (d *dossier, err error) {
	d = &dossier{name: name, removed: removed}
	if d.host, err = atlas.Lookup(r, atlas.Hosts, name); err != nil {
		return nil, fmt.Errorf("read host %s: %w", name, err)
	}
	if d.stored, err = atlas.Lookup(r, atlas.HostEvidence, name); err != nil {
		return nil, fmt.Errorf("read the evidence of host %s: %w", name, err)
	}
	if d.stored != nil {
		d.evidence = d.stored.Status
	}
	return d, nil
}

// changed reports whether the working copy of the evidence differs from the stored one.
func (d *dossier) changed() bool {
	return !resource.EqualJSON(d.evidence, cmp.Or(d.stored, &atlas.Evidence{}).Status)
}

// save stores the evidence, or deletes it if nothing is left of it.
func (d *dossier) save(tx store.Tx) (err error) {
	switch needed := d.evidence.Open() || d.evidence.Detached || d.evidence.Outdated; {
	case !needed && d.stored != nil:
		_, err = tx.Delete(atlas.HostEvidence.Kind.Name, d.name, 0)
	case !needed || !d.changed():
	case d.stored == nil:
		err = atlas.HostEvidence.Create(tx, &atlas.Evidence{Name: d.name, Status: d.evidence})
	default:
		d.stored.Status = d.evidence
		err = atlas.HostEvidence.Update(tx, d.stored)
	}
	if err != nil {
		return fmt.Errorf("store the evidence of host %s: %w", d.name, err)
	}
	return nil
}

// isNews reports whether entry is later than all that the database has accepted.
func (d *dossier) isNews(entry *atlas.HostEntry) bool {
	if d.removed.covers(d.name, entry.RegisteredAt) {
		return false
	}
	return d.host == nil || entry.Compare(entryOf(d.host)) > 0
}

// addPlacement notes whether entry reveals VMs that the database lacks.
func (d *dossier) addPlacement(entry *atlas.HostEntry) {
	if d.host != nil && entry.LastPlacedAt.After(latest(d.host.Status.LastPlacedAt, d.host.CreatedAt)) {
		d.evidence.Outdated = true
	}
}

// addEntry adds a signed entry to the evidence, unless it says nothing new.
func (d *dossier) addEntry(entry *atlas.HostEntry) {
	e := &d.evidence
	d.addPlacement(entry)
	if !d.isNews(entry) {
		return
	}
	if e.Entry == nil && d.host != nil {
		e.Generation = d.host.Generation
	}
	if e.Entry != nil {
		entry = merge(e.Entry, entry)
	}
	if previous := cmp.Or(e.Entry, e.Announced); previous != nil && !sameMachine(previous, entry) {
		e.Listed = false
	}
	e.Entry = entry
	e.Detached = d.host == nil || !sameMachine(entry, entryOf(d.host))
}

// merge returns the later of two entries. If both describe the same join, it takes what only the host's
// own entry has from either.
func merge(a, b *atlas.HostEntry) *atlas.HostEntry {
	if a.Compare(b) < 0 {
		a, b = b, a
	}
	later := *a
	if a.RegisteredAt.Equal(b.RegisteredAt) && !a.Registration.Address.IsValid() {
		later.Registration, later.Labels = b.Registration, b.Labels
	}
	return &later
}

// addAnnouncement adds a join that a certificate proves, and reports whether the database lacks it.
func (d *dossier) addAnnouncement(entry *atlas.HostEntry) bool {
	if !d.isNews(entry) {
		return false
	}
	if d.host != nil {
		// The certificate does not cover the port, so anyone could replay the request with another.
		stored := entryOf(d.host)
		if entry.Fingerprint == stored.Fingerprint && entry.API.Addr() == stored.API.Addr() {
			return false
		}
	}
	e := &d.evidence
	if e.Announced == nil || entry.Compare(e.Announced) > 0 {
		e.Announced = entry
		e.Detached = true
	}
	return true
}

// addRemoval adds a signed removal to the evidence. It reports whether the removal instead concerns no
// stored host, and is yet to be recorded.
func (d *dossier) addRemoval(at time.Time) (record bool) {
	switch {
	case d.removed.covers(d.name, at):
		return false
	case d.host == nil || at.Before(d.host.Status.RegisteredAt):
		return true
	}
	d.evidence.RemovedAt = latest(d.evidence.RemovedAt, at)
	return false
}

// addForeign adds a peer that no signed entry explains, unless the database knows its name.
func (d *dossier) addForeign(peer *atlas.ForeignPeer) {
	e := &d.evidence
	if d.host == nil && !e.Open() && !d.removed.covers(d.name, peer.RegisteredAt) {
		e.Foreign = peer
		e.Detached = true
	}
}

// removalIsLatest reports whether the last that is known of a host is that it was removed.
func removalIsLatest(e *atlas.EvidenceStatus) bool {
	entry := cmp.Or(e.Entry, e.Announced)
	return !e.RemovedAt.IsZero() && (entry == nil || !e.RemovedAt.Before(entry.RegisteredAt))
}

// testimony is the configuration that a host has.
type testimony struct {
	host string
	// roster is empty unless the current key has signed the host's record. Otherwise unverifiedRecord
	// is that record, and unverified is its content.
	roster           *roster
	unverified       roster
	unverifiedRecord string

	peers     []metalv1.Peer
	zones     []metalv1.NameZone
	balancers []metalv1.LoadBalancer
}

// foreignPeers returns the peers that the roster does not explain, by name. Together with those that
// the host has reported before, they number at most maxForeignPeers.
func (t *testimony) foreignPeers(r store.Reader) (map[string]*atlas.ForeignPeer, error) {
	all, _, err := atlas.HostEvidence.List(r, store.Query{})
	if err != nil {
		return nil, fmt.Errorf("list the evidence of unknown hosts: %w", err)
	}
	foreign := map[string]*atlas.ForeignPeer{}
	for _, e := range all {
		if peer := e.Status.Foreign; peer != nil && peer.Reporter == t.host {
			foreign[e.Name] = peer
		}
	}
	for _, p := range t.peers {
		if t.roster.Hosts[p.Node] == nil && len(foreign) < maxForeignPeers {
			foreign[p.Node] = &atlas.ForeignPeer{Reporter: t.host, MeshPublicKey: p.PublicKey}
			if entry := t.unverified.Hosts[p.Node]; entry != nil {
				foreign[p.Node].RegisteredAt = entry.RegisteredAt
			}
		}
	}
	return foreign, nil
}

// news returns the dossiers whose evidence t changes, and the removals to record.
func (t *testimony) news(r store.Reader) (changed []*dossier, record removals, _ error) {
	removed, err := loadRemovals(r)
	if err != nil {
		return nil, nil, err
	}
	names := map[string]bool{}
	for _, listed := range []*roster{t.roster, &t.unverified} {
		for name := range listed.Hosts {
			names[name] = true
		}
		for name := range listed.Removed {
			names[name] = true
		}
	}
	foreign, err := t.foreignPeers(r)
	if err != nil {
		return nil, nil, err
	}
	for name := range foreign {
		names[name] = true
	}
	record = removals{}
	for name := range names {
		d, err := loadDossierWith(r, name, removed)
		if err != nil {
			return nil, nil, err
		}
		if at, ok := t.roster.Removed[name]; ok && d.addRemoval(at) {
			record[name] = at
			removed[name] = at
		}
		if entry := t.roster.Hosts[name]; entry != nil {
			d.addEntry(entry)
		}
		if peer := foreign[name]; peer != nil {
			d.addForeign(peer)
		}
		if d.host != nil {
			d.addUnverified(t.unverifiedChangeOf(d.host))
		}
		if d.changed() {
			changed = append(changed, d)
		}
	}
	return changed, record, nil
}

// note stores what t reveals. It writes nothing if the database is up to date.
func (t *testimony) note(ctx context.Context, s store.Store) error {
	var (
		changed []*dossier
		record  removals
	)
	load := func(r store.Reader) (err error) {
		changed, record, err = t.news(r)
		return err
	}
	if err := s.View(ctx, load); err != nil || len(changed)+len(record) == 0 {
		return err
	}
	return s.Update(ctx, func(tx store.Tx) error {
		err := load(tx)
		for name, at := range record {
			err = errors.Join(err, recordRemoval(tx, name, at))
		}
		for _, d := range changed {
			err = errors.Join(err, d.save(tx))
		}
		return err
	})
}

// history is what a sync needs from the database, apart from hosts and VMs.
type history struct {
	removed removals
	// evidence is keyed by host name.
	evidence map[string]*atlas.EvidenceStatus
}

func loadHistory(ctx context.Context, s store.Store) (*history, error) {
	h := &history{evidence: map[string]*atlas.EvidenceStatus{}}
	err := s.View(ctx, func(r store.Reader) (err error) {
		if h.removed, err = loadRemovals(r); err != nil {
			return err
		}
		all, _, err := atlas.HostEvidence.List(r, store.Query{})
		for _, e := range all {
			h.evidence[e.Name] = &e.Status
		}
		return err
	})
	return h, err
}

// wasRemoved reports whether the database has the named host only because it is out of date.
func (h *history) wasRemoved(name string) bool {
	e := h.evidence[name]
	return e != nil && removalIsLatest(e)
}
