// Package rollback detects a database that is older than the cluster that it manages, as it is after
// a restore from a backup or a failover to a replica that lagged. Acting on it would undo later changes.
//
// Each desired state of a tenant gets a sequence number, which is stored in the database and then on
// the tenant's machines. A machine with a higher number has seen a state that the database has lost.
//
// Inputs: a snapshot, and the markers on its machines.
//
// Outputs: the sequence record; the markers; spec.paused of a tenant that was rolled back.
package rollback

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/store"
)

const maxConcurrentCalls = 16

// ErrUnverified means that none of a tenant's machines could be asked for its marker yet.
var ErrUnverified = errors.New("waiting for a machine to confirm that the server's database is current")

// Detector compares tenants with their machines. All exported fields are required. It is safe for
// concurrent use.
type Detector struct {
	Store  store.Store
	Access *access.Cache
	Logger *slog.Logger

	tenants sync.Map // of *observations, by tenant name
}

// observations caches the markers of a tenant's machines, so that a tenant at rest costs no requests.
type observations struct {
	sync.Mutex
	markers map[string]marker // by machine UID
	// askedDisconnected is true once the machines were asked although all were stored as disconnected.
	askedDisconnected bool
}

// Forget drops what is cached about a tenant.
func (d *Detector) Forget(tenant string) { d.tenants.Delete(tenant) }

// Check pauses the tenant if its desired state was rolled back, and otherwise records that state on
// its machines. It returns the resulting snapshot. Call it before any step that changes a machine, and
// take no such step if it fails.
func (d *Detector) Check(ctx context.Context, s *cluster.Snapshot) (*cluster.Snapshot, error) {
	// An imported tenant that starts paused is only read until it is resumed.
	neverManaged := s.Sequence.Number == 0 && s.Paused()
	if s.Tenant.Deleting() || neverManaged || !slices.ContainsFunc(s.Machines, isConfigured) {
		return s, nil
	}
	cached, _ := d.tenants.LoadOrStore(s.Tenant.Name, &observations{markers: map[string]marker{}})
	seen := cached.(*observations)
	seen.Lock()
	defer seen.Unlock()
	if err := d.readMarkers(ctx, s, seen); err != nil || len(seen.markers) == 0 {
		return s, err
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
		current.Sequence = nextSequence(current, seen.markers)
		if current.Sequence.RolledBack && !current.Tenant.Spec.Paused {
			current.Tenant.Spec.Paused = true
			if err := cloud.Tenants.Update(tx, current.Tenant); err != nil {
				return err
			}
			if err := cloud.InvalidateReady(tx, current.Tenant.Name); err != nil {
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

// isConfigured reports whether m is known to accept the tenant's credentials, and may be contacted.
func isConfigured(m *cloud.Machine) bool {
	return !m.Status.Maintenance && m.Status.Role != "" && !cluster.Forced(m)
}

func isReadable(m *cloud.Machine) bool { return isConfigured(m) && m.Status.Connected }

// readMarkers reads the markers that are not cached. It returns ErrUnverified if there is none to go by.
func (d *Detector) readMarkers(ctx context.Context, s *cluster.Snapshot, seen *observations) error {
	bound := map[string]bool{}
	for _, m := range s.Machines {
		bound[m.UID] = true
	}
	maps.DeleteFunc(seen.markers, func(uid string, _ marker) bool { return !bound[uid] })
	unread := cluster.Filter(s.Machines, func(m *cloud.Machine) bool {
		_, cached := seen.markers[m.UID]
		return !cached && isReadable(m)
	})
	if len(unread) == 0 && len(seen.markers) == 0 && !seen.askedDisconnected {
		// The stored statuses may be as old as the database, and a provider can destroy a machine without them.
		seen.askedDisconnected = true
		unread = cluster.Filter(s.Machines, isConfigured)
	}
	texts := make([]string, len(unread))
	errs := d.callEach(ctx, unread, func(i int, c *machineapi.Client) (err error) {
		texts[i], err = c.Marker(ctx)
		return err
	})
	var failure error
	for i, m := range unread {
		switch err := errs[i]; {
		case err == nil:
			seen.markers[m.UID] = parseMarker(texts[i])
		case errors.Is(err, machineapi.ErrUnauthorized), errors.Is(err, store.ErrNotFound):
			// The machine has left the tenant, or the tenant has no secrets.
		case m.Status.Connected:
			failure = fmt.Errorf("%w: %s: %s", ErrUnverified, cluster.Describe(m), access.Cause(err))
		}
	}
	if len(seen.markers) > 0 {
		return nil
	}
	return failure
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
	errs := d.callEach(ctx, behind, func(_ int, c *machineapi.Client) error { return c.SetMarker(ctx, want.String()) })
	for i, m := range behind {
		if errs[i] == nil {
			seen.markers[m.UID] = want
		} else if !errors.Is(errs[i], machineapi.ErrUnreachable) {
			d.Logger.WarnContext(ctx, "failed to store the sequence number on a machine", "tenant", s.Tenant.Name, "machine", m.Name, "error", errs[i])
		}
	}
}

// callEach calls f concurrently with a client of each machine, and returns each one's error.
func (d *Detector) callEach(ctx context.Context, machines []*cloud.Machine, f func(int, *machineapi.Client) error) []error {
	errs := make([]error, len(machines))
	var g errgroup.Group
	g.SetLimit(maxConcurrentCalls)
	for i, m := range machines {
		g.Go(panics.Guard(func() error {
			errs[i] = d.Access.Call(ctx, m, func(c *machineapi.Client) error { return f(i, c) })
			return nil
		}))
	}
	panics.Resume(g.Wait())
	return errs
}
