package hosts

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

const resolverName = "host-differences"

// probeInterval is how often a host with open evidence is examined.
const probeInterval = 10 * time.Second

// Add registers the controller that turns evidence into differences and carries out their resolutions.
func (s *Syncer) Add(m *reconcile.Manager) error {
	s.wake = func(name string) { m.Wake(resolverName, name) }
	return m.Add(reconcile.Controller{
		Name: resolverName, Reconciler: reconcile.Func(s.resolve), Workers: 16, BackoffMax: probeInterval,
		Sources: []reconcile.Source{
			{Query: store.Query{Kind: atlas.HostEvidence.Kind.Name}},
			{Query: store.Query{Kind: atlas.Hosts.Kind.Name}},
			differences.Source(hostInfo.Kind, func(o meta.ObjectReference) string { return o.Name }),
		},
	})
}

// probe is the result of examining a machine that the server does not sync.
type probe struct {
	// of is the entry that was examined, or nil.
	of  *atlas.HostEntry
	vms []atlasv1.UnknownVM
	// err is nil if the machine has proved that it has the entry's key and a certificate of the region.
	err error
}

func (s *Syncer) resolve(ctx context.Context, name string) (result reconcile.Result, _ error) {
	var d *dossier
	err := s.config.Store.View(ctx, func(r store.Reader) (err error) {
		d, err = loadDossier(r, name)
		return err
	})
	if err != nil || d.stored == nil {
		return result, err
	}
	var p probe
	if d.evidence.Detached && !removalIsLatest(&d.evidence) {
		p.of = cmp.Or(d.evidence.Entry, d.evidence.Announced)
	}
	if p.of != nil {
		p.vms, p.err = s.examine(ctx, name, p.of)
	}
	return reconcile.Result{After: probeInterval}, s.config.Store.Update(ctx, func(tx store.Tx) error {
		d, err := loadDossier(tx, name)
		if err != nil {
			return err
		}
		if _, reported := s.reporting.Load(name); reported || d.host == nil {
			d.evidence.Outdated = false
		}
		if err := d.advance(tx, p); err != nil {
			return err
		}
		if !d.evidence.Open() {
			if err := differences.Clear(tx, atlas.HostReference(name)); err != nil {
				return err
			}
		}
		return d.save(tx)
	})
}

// examine notes the roster of the machine that entry describes, and returns its VMs. It changes nothing
// on the machine.
func (s *Syncer) examine(ctx context.Context, name string, entry *atlas.HostEntry) ([]atlasv1.UnknownVM, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	host := &atlas.Host{Name: name}
	host.Status.Registration = atlasv1.Registration{Address: entry.API.Addr(), APIPort: int(entry.API.Port())}
	host.Status.Certificate.Fingerprint = entry.Fingerprint
	client := s.config.Connect(host)
	t, err := s.hear(ctx, name, client)
	if err != nil {
		return nil, err
	}
	// A machine that is not in the region is believed only as far as the roster is signed.
	t.peers = nil
	t.unverified = roster{}
	if err := t.note(ctx, s.config.Store); err != nil {
		return nil, fmt.Errorf("record the roster of host %s: %w", name, err)
	}
	vms, err := client.ListVMs(ctx)
	if err != nil {
		return nil, err
	}
	var ids []string
	for _, vm := range vms {
		ids = append(ids, vm.ID)
	}
	slices.Sort(ids)
	return describe(vms, ids), nil
}

// advance updates the evidence, records the difference, and carries out its resolution if it has one.
func (d *dossier) advance(tx store.Tx, p probe) error {
	e := &d.evidence
	if err := d.dropObsolete(tx); err != nil || !e.Open() {
		return err
	}
	entry := cmp.Or(e.Entry, e.Announced)
	if e.Detached && entry != nil && !removalIsLatest(e) {
		if p.of == nil || !sameMachine(p.of, entry) {
			return nil // the change of the evidence has queued another probe
		}
		if p.err == nil {
			e.VMs = p.vms
			e.Listed = true
		}
	}
	finding, differs, subject := d.findingToResolve(p.err)
	if !differs {
		return d.enforce(tx)
	}
	if finding.Accept.Refusal == "" {
		var err error
		if finding.Accept.Refusal, err = subject.obstacle(tx); err != nil {
			return err
		}
	}
	switch resolution, err := differences.Record(tx, finding); {
	case err != nil:
		return err
	case resolution == meta.ResolutionEnforce:
		*d = *subject
		return d.enforce(tx)
	case resolution == meta.ResolutionAccept && finding.Accept.Refusal == "":
		*d = *subject
		return d.accept(tx)
	}
	return nil
}

// dropObsolete removes the evidence that a later join, removal or edit has superseded.
func (d *dossier) dropObsolete(tx store.Tx) error {
	e := &d.evidence
	if e.Entry != nil && !d.isNews(e.Entry) {
		e.Entry = nil
	}
	if e.Announced != nil && !d.isNews(e.Announced) {
		e.Announced = nil
	}
	if d.host == nil || e.RemovedAt.Before(d.host.Status.RegisteredAt) {
		e.RemovedAt = time.Time{}
	}
	if e.Unverified != nil && !d.isPending(e.Unverified) {
		e.Unverified = nil
	}
	successor := d.host
	if e.Foreign != nil && successor == nil {
		name, err := ownerOf(tx, meshKeyClaim(e.Foreign.MeshPublicKey))
		if err != nil {
			return err
		}
		if successor, err = atlas.Lookup(tx, atlas.Hosts, name); err != nil {
			return err
		}
	}
	joined := d.host != nil || (successor != nil && atlas.HostResponds(successor))
	if e.Foreign != nil && (joined || d.removed.covers(d.name, e.Foreign.RegisteredAt)) {
		e.Foreign = nil
	}
	awaitsReport := d.host != nil && !atlas.HostResponds(d.host)
	if !e.Open() && !awaitsReport {
		*e = atlas.EvidenceStatus{Outdated: e.Outdated}
	}
	return nil
}

// ownerOf returns the host that has claimed value, or "".
func ownerOf(r store.Reader, value string) (string, error) {
	owner, err := r.Claimed(claimIndex, value)
	if errors.Is(err, store.ErrNotFound) {
		return "", nil
	}
	return owner, err
}

// obstacle returns why the database cannot take the evidence, or "".
func (d *dossier) obstacle(r store.Reader) (string, error) {
	if removalIsLatest(&d.evidence) {
		if meta.Protected(d.host.Annotations) {
			return "the host is protected; first remove its annotation " + meta.AnnotationProtected, nil
		}
		return "", nil
	}
	if !d.rejoined() {
		return "", nil
	}
	for _, value := range claimsOf(d.evidence.Entry.Registration) {
		owner, err := ownerOf(r, value)
		if err != nil {
			return "", err
		}
		if owner != "" && owner != d.name {
			return fmt.Sprintf("its %s belongs to host %q; first resolve the difference of that host, or delete it", value, owner), nil
		}
	}
	return "", nil
}

// enforce makes the stored state later than all the evidence.
func (d *dossier) enforce(tx store.Tx) error {
	e := d.evidence
	none := &atlas.HostEntry{}
	at := nowAfter(e.RemovedAt, cmp.Or(e.Entry, none).RegisteredAt, cmp.Or(e.Announced, none).RegisteredAt)
	d.evidence = atlas.EvidenceStatus{Outdated: e.Outdated}
	if d.host == nil {
		return recordRemoval(tx, d.name, at)
	}
	d.host.Status.RegisteredAt = nowAfter(at, d.host.Status.RegisteredAt)
	return atlas.SaveHost(tx, d.host)
}

// accept changes the database to match the evidence.
func (d *dossier) accept(tx store.Tx) error {
	e := d.evidence
	if removalIsLatest(&e) {
		d.evidence = atlas.EvidenceStatus{}
		if err := deregister(tx, d.host); err != nil {
			return err
		}
		_, err := tx.Delete(atlas.Hosts.Kind.Name, d.name, 0)
		return err
	}
	spec, rejoined := d.laterSpec(), d.rejoined()
	if rejoined {
		host, err := setRegistration(tx, d.host, d.name, e.Entry.Registration)
		if err != nil {
			return err
		}
		d.host = host
		host.Labels = labels.Merge(host.Labels, e.Entry.Labels)
		// The expiry is a lower bound. The host's next renewal corrects it.
		host.Status.Certificate = atlasv1.HostCertificate{Fingerprint: e.Entry.Fingerprint, ExpiresAt: expiryOf(e.Entry.RegisteredAt)}
		host.Status.Credentials = atlasv1.HostCredentials{}
	}
	if e.Detached {
		markJoining(d.host)
	}
	d.host.Spec = spec
	if err := d.enforce(tx); err != nil {
		return err
	}
	d.evidence = atlas.EvidenceStatus{Outdated: e.Outdated, Detached: e.Detached, Listed: e.Listed, VMs: e.VMs}
	return nil
}
