// Package rollback detects a database that is older than the cluster that it manages, as it is after
// a restore from a backup or a failover to a replica that lagged. Acting on it would undo later changes.
//
// Each desired state of a tenant gets a sequence number, which is stored in the database and then on
// the tenant's machines. A machine with a higher number has seen a state that the database has lost.
//
// Inputs: a snapshot, and the markers on its machines.
//
// Outputs: the sequence record; the markers; spec.paused of a tenant that was rolled back, and the
// requested Talos version of its new machines.
package rollback

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
)

// recheckInterval is how often an unverified tenant's disconnected machines are asked for their markers.
const recheckInterval = 30 * time.Second

// UnverifiedError means that no machine has confirmed that the database is current.
type UnverifiedError struct {
	// Left lists the machines that have been reset, or belong to another tenant.
	Left []*cloud.Machine
	// Foreign lists the configured machines whose certificates are from another CA. Either they belong to
	// another cluster, or the tenant's CA was rotated.
	Foreign []*cloud.Machine
	// Silent lists the machines that could not be asked.
	Silent []*cloud.Machine
	// Leaving lists the machines that still run the cluster, but are on the removal list.
	Leaving []*cloud.Machine
}

func (*UnverifiedError) Error() string {
	return "waiting for a machine to confirm that the server's database is current"
}

// Detector compares tenants with their machines. All exported fields are required. It is safe for
// concurrent use.
type Detector struct {
	Store  store.Store
	Access *access.Cache
	Logger *slog.Logger
	// Started is when the controllers started. Earlier requests may come from a backup.
	Started time.Time

	tenants sync.Map // of *observations, by tenant name
}

// observations caches the markers of a tenant's machines, so that a tenant at rest costs no requests.
type observations struct {
	sync.Mutex
	tenantUID string
	markers   map[string]marker // by machine UID
	reset     map[string]bool   // the UIDs of the machines that are in maintenance mode
	foreign   map[string]bool   // the UIDs of the configured machines whose certificates are from another CA
	askedAll  time.Time         // when the disconnected machines were last asked
	// verified is true once a machine or the operator has vouched for the database. It is never
	// stored, because a copy of the database would then vouch for itself.
	verified bool
}

// lock returns the observations of a tenant. The caller must unlock them.
func (d *Detector) lock(t *cloud.Tenant) *observations {
	cached, _ := d.tenants.LoadOrStore(t.Name, &observations{})
	seen := cached.(*observations)
	seen.Lock()
	if seen.tenantUID != t.UID {
		seen.tenantUID = t.UID
		seen.markers = map[string]marker{}
		seen.reset = map[string]bool{}
		seen.foreign = map[string]bool{}
		seen.verified = false
	}
	return seen
}

// Forget drops what is cached about a tenant.
func (d *Detector) Forget(tenant string) { d.tenants.Delete(tenant) }

// Trust lets an unverified tenant proceed until the server restarts. A machine that later shows a
// newer state still pauses it.
func (d *Detector) Trust(t *cloud.Tenant) {
	seen := d.lock(t)
	defer seen.Unlock()
	seen.verified = true
}

// Check pauses the tenant if its desired state was rolled back, and otherwise records that state on
// its machines. It returns the resulting snapshot, and an [*UnverifiedError] if no machine confirms the
// database. Call it before any step that changes a machine, and take no such step if it fails.
func (d *Detector) Check(ctx context.Context, s *cluster.Snapshot) (*cluster.Snapshot, error) {
	// An imported tenant that starts paused is only read until it is resumed.
	neverManaged := s.Sequence.Number == 0 && s.Paused()
	if neverManaged || cloud.KeepsCluster(s.Tenant) {
		return s, nil
	}
	seen := d.lock(s.Tenant)
	defer seen.Unlock()
	if seen.verified && s.Tenant.Deleting() {
		return s, nil
	}
	if err := d.readMarkers(ctx, s, seen); err != nil {
		return s, err
	}
	if !seen.verified {
		if doubt := seen.doubt(s, d.Started); doubt != nil {
			return s, doubt
		}
		seen.verified = true
	}
	if len(seen.markers) == 0 || s.Tenant.Deleting() {
		return s, nil
	}
	if nextSequence(s, seen.markers) != s.Sequence {
		var err error
		if s, err = d.advance(ctx, s, seen); err != nil {
			return s, fmt.Errorf("record the tenant's sequence number: %w", err)
		}
	}
	if !s.Sequence.RolledBack {
		d.writeMarkers(ctx, s, seen)
	}
	return s, nil
}

// advance updates the sequence record, and pauses a tenant that has just been found to be rolled back.
func (d *Detector) advance(ctx context.Context, s *cluster.Snapshot, seen *observations) (*cluster.Snapshot, error) {
	result := s
	err := cluster.Update(ctx, d.Store, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		result = current
		pausedEarlier := current.Sequence.PausedTenant
		current.Sequence = nextSequence(current, seen.markers)
		if current.Sequence.RolledBack {
			current.Sequence.PausedTenant = pausedEarlier || !current.Tenant.Spec.Paused
			if err := keepTalosUpgrades(tx, current); err != nil {
				return err
			}
			if err := setPaused(tx, current.Tenant, true); err != nil {
				return err
			}
		}
		return cluster.SequenceRecord.Write(tx, current.Tenant.UID, current.Sequence)
	})
	if err == nil && result.Sequence.RolledBack {
		d.Logger.WarnContext(ctx, "paused a tenant whose cluster is newer than the database", "tenant", s.Tenant.Name)
	}
	return result, err
}

// keepTalosUpgrades gives a requested Talos version to the machines that were still joining in the stored
// state. They may have been upgraded since, and [access.Desired.For] would downgrade them like new ones.
func keepTalosUpgrades(tx store.Tx, s *cluster.Snapshot) error {
	for _, m := range s.Machines {
		g := s.Group(cluster.GroupOf(m))
		if g == nil || m.Status.RequestedTalos != "" {
			continue
		}
		m.Status.RequestedTalos = cmp.Or(g.Spec.TalosVersion, s.Tenant.Spec.TalosVersion)
		if err := cloud.Machines.Update(tx, m); err != nil {
			return fmt.Errorf("record the requested Talos version of machine %s: %w", cloud.DisplayName(m), err)
		}
	}
	return nil
}

// Resolve makes the stored state of a tenant that was rolled back its latest one. It resumes the
// tenant, unless keepPaused is set or a user had paused it. Unless sawAddons is set, it starts a new add-on epoch.
func Resolve(tx store.Tx, tenant string, keepPaused, sawAddons bool) error {
	s, err := cluster.Read(tx, tenant)
	if err != nil {
		return fmt.Errorf("read tenant %s: %w", tenant, err)
	}
	if err := setPaused(tx, s.Tenant, keepPaused || !s.Sequence.PausedTenant); err != nil {
		return err
	}
	next := cluster.Sequence{Number: s.Sequence.Number + 1, Digest: desiredDigest(s), AddonEpoch: s.Sequence.AddonEpoch}
	if !sawAddons {
		next.AddonEpoch = next.Number
	}
	return cluster.SequenceRecord.Write(tx, s.Tenant.UID, next)
}

func setPaused(tx store.Tx, t *cloud.Tenant, paused bool) error {
	if t.Spec.Paused == paused {
		return nil
	}
	t.Spec.Paused = paused
	if err := cloud.Tenants.Update(tx, t); err != nil {
		return fmt.Errorf("set spec.paused of tenant %s: %w", t.Name, err)
	}
	return cloud.InvalidateReady(tx, t.Name)
}

// isReadable reports whether m is known to accept the tenant's credentials, and may be contacted.
func isReadable(m *cloud.Machine) bool {
	return m.Status.Connected && !m.Status.Maintenance && m.Status.Role != "" && !cluster.Forced(m)
}

// readMarkers reads the markers that are not cached.
func (d *Detector) readMarkers(ctx context.Context, s *cluster.Snapshot, seen *observations) error {
	maps.DeleteFunc(seen.markers, func(uid string, _ marker) bool {
		return !slices.ContainsFunc(s.Machines, func(m *cloud.Machine) bool { return m.UID == uid })
	})
	candidates := cluster.Filter(s.Machines, isReadable)
	if !seen.verified && time.Since(seen.askedAll) >= recheckInterval {
		// The stored statuses may be as old as the database.
		candidates = cluster.Filter(s.Machines, func(m *cloud.Machine) bool { return !cluster.Forced(m) })
		defer func() { seen.askedAll = time.Now() }()
	}
	unread := cluster.Filter(candidates, func(m *cloud.Machine) bool {
		_, cached := seen.markers[m.UID]
		return !cached
	})
	texts := make([]string, len(unread))
	errs := make([]error, len(unread))
	reset := make([]bool, len(unread))
	foreign := make([]bool, len(unread))
	cluster.ForEach(unread, func(i int, m *cloud.Machine) {
		errs[i] = d.Access.Call(ctx, m, func(c *machineapi.Client) (err error) {
			texts[i], err = c.Marker(ctx)
			return err
		})
		// Other authentication failures, such as those of a wrong clock, say nothing about membership.
		if errors.Is(errs[i], machineapi.ErrUnknownCA) {
			reset[i], foreign[i] = d.probeMaintenance(ctx, m)
		}
	})
	for i, m := range unread {
		seen.reset[m.UID] = reset[i]
		seen.foreign[m.UID] = foreign[i]
		if errs[i] == nil {
			seen.markers[m.UID] = parseMarker(texts[i])
		}
	}
	return ctx.Err()
}

// probeMaintenance contacts m without credentials, and reports whether it is in maintenance mode or
// demands a client certificate. Both are false if it does not respond, or is other hardware.
func (d *Detector) probeMaintenance(ctx context.Context, m *cloud.Machine) (inMaintenance, configured bool) {
	err := d.Access.CallMaintenance(ctx, m, func(c *machineapi.Client) error {
		status, err := c.Status(ctx)
		inMaintenance = err == nil && status.Maintenance
		return err
	})
	return inMaintenance, errors.Is(err, machineapi.ErrUnauthorized)
}

// writeMarkers updates the markers that are behind. One that cannot be written is left to the next check.
func (d *Detector) writeMarkers(ctx context.Context, s *cluster.Snapshot, seen *observations) {
	want := marker{Tenant: s.Tenant.UID, Number: s.Sequence.Number, Digest: s.Sequence.Digest}
	behind := cluster.Filter(s.Machines, func(m *cloud.Machine) bool {
		has, read := seen.markers[m.UID]
		// The installer writes to the same partition during an upgrade.
		idle := m.Status.Stage == cloudv1.StageReady || m.Status.Stage == cloudv1.StageConfiguring
		newer := has.Tenant == want.Tenant && has.Number > want.Number
		return read && has != want && !newer && idle && isReadable(m)
	})
	errs := make([]error, len(behind))
	cluster.ForEach(behind, func(i int, m *cloud.Machine) {
		errs[i] = d.Access.Call(ctx, m, func(c *machineapi.Client) error { return c.SetMarker(ctx, want.String()) })
	})
	for i, m := range behind {
		if errs[i] == nil {
			seen.markers[m.UID] = want
		} else if !errors.Is(errs[i], machineapi.ErrUnreachable) {
			d.Logger.WarnContext(ctx, "failed to store the sequence number on a machine", "tenant", s.Tenant.Name, "machine", m.Name, "error", errs[i])
		}
	}
}
