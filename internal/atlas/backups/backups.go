// Package backups copies VMs to the blob store, verifies the copies, and schedules and expires them.
//
// The blob store is the authority on which backups exist. A record is created before its backup's data and
// removed after it, and a backup that has no record gets one. The backups of one VM, identified by its UID,
// form a series and share their unchanged data.
package backups

import (
	"errors"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// Config configures a [Service]. All fields but Warning are required.
type Config struct {
	Store   store.Store
	Blobs   blob.Store
	Root    Root
	Connect atlas.Connect
	Mesh    netip.Prefix
	// Hold returns why the stored spec of a VM may be out of date, or "". Its backups are then not pruned.
	Hold func(*atlas.VM) string
	// Tenants returns the values of [atlasv1.LabelOwner] that mark the VMs of tenants.
	Tenants func(store.Reader) ([]string, error)
	// Warning says why the blob store is a poor place for backups, if it is.
	Warning string
}

// Service runs the controllers and routes of backups. Only one may use a store at a time.
type Service struct {
	cfg  Config
	keys *keyring
	wake func(controller, key string)

	copies, checks *slots
	// attempts maps the name of an unfinished backup to its *attempts.
	attempts sync.Map
	// nextCheck maps a series that could not be read to the time at which to try again.
	nextCheck sync.Map
	// inventories maps a series to its *inventory.
	inventories sync.Map
	// scanned is set once the records have been compared with the blob store.
	scanned atomic.Bool
	// lastSuccess combines that field of the latest plans.
	lastSuccess atomic.Pointer[map[string]int64]
}

// Names of the controllers.
const (
	backupController    = "atlas-backups"
	seriesController    = "atlas-backup-series"
	policyController    = "atlas-backup-policies"
	discoveryController = "atlas-backup-discovery"
)

// everything is the only key of the controllers that handle all backups together.
const everything = "*"

const (
	maxCopies, maxCopiesPerHost = 4, 2
	maxChecks                   = 2

	// callTimeout limits a request to a host or the blob store that transfers no disk.
	callTimeout = 2 * time.Minute
	// sweepTimeout limits work that visits many objects in the blob store.
	sweepTimeout = time.Hour
	// recheckInterval is the interval between checks of something that is not watched.
	recheckInterval = time.Minute
	// unreadableLimit is how long new backups still build on one that cannot be verified.
	unreadableLimit = 10 * time.Minute
	// maxClockSkew is how far the clock can be set back without making recorded times unusable.
	maxClockSkew = 5 * time.Minute
)

// New returns a Service. Call [Service.Add] before it serves requests.
func New(cfg Config) (*Service, error) {
	keys, err := newKeyring(cfg)
	if err != nil {
		return nil, err
	}
	s := &Service{cfg: cfg, keys: keys}
	s.copies = newSlots(func(name string) { s.wake(backupController, name) })
	s.checks = newSlots(func(uid string) { s.wake(seriesController, uid) })
	return s, nil
}

// Add registers the controllers.
func (s *Service) Add(m *reconcile.Manager) error {
	s.wake = m.Wake
	backups := store.Query{Kind: atlas.Backups.Kind.Name}
	seriesOf := func(e store.Event) []string { return atlas.Backups.Kind.Indexes[atlas.ByVMUID](e.Object) }
	// Only half of the workers can have a transfer, so the others remain free for short work.
	err := errors.Join(
		m.Add(reconcile.Controller{
			Name: backupController, Sources: []reconcile.Source{{Query: backups}},
			Reconciler: reconcile.Func(s.reconcileBackup), Workers: 2 * maxCopies,
		}),
		m.Add(reconcile.Controller{
			Name: seriesController, Sources: []reconcile.Source{{Query: backups, Keys: seriesOf}},
			Reconciler: reconcile.Func(s.reconcileSeries), Workers: 2 * maxChecks, Resync: time.Hour,
		}),
		m.Add(reconcile.Controller{
			Name: policyController, Sources: sourcesOf(atlas.BackupPolicies.Kind, atlas.VMs.Kind, atlas.Backups.Kind),
			Reconciler: reconcile.Func(s.reconcilePolicies), Debounce: time.Second,
		}),
		m.Add(reconcile.Controller{Name: discoveryController, Reconciler: reconcile.Func(s.discover), Timeout: sweepTimeout}),
		m.Add(reconcile.Controller{
			Name: "atlas-backup-inventory", Sources: []reconcile.Source{{Query: backups, Keys: seriesOf}},
			Reconciler: reconcile.Func(s.reconcileInventory), Workers: maxChecks, Timeout: sweepTimeout,
		}),
		m.Add(s.probeController()),
		m.Add(s.sequenceController()),
	)
	m.Wake(discoveryController, everything)
	return err
}
