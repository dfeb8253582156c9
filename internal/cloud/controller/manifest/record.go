package manifest

import (
	"context"
	"maps"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/record"
	"freehold.dev/freehold/internal/kernel/store"
)

const manifestsRecord record.Kind[inventory] = "manifests"

// inventory describes the objects of the bootstrap manifests in a tenant's cluster. Its maps are
// keyed by keyOf.
type inventory struct {
	// Digests identifies the manifest that each object was created or last updated from.
	Digests map[string]string `json:"digests,omitempty"`
	// UpdatedAt holds the time of each object's last update, if it has had one.
	UpdatedAt map[string]time.Time `json:"updatedAt,omitempty"`
	// Source identifies the control plane's versions and configurations at the last successful sync.
	// It is empty if a sync is needed regardless of them.
	Source string `json:"source,omitempty"`
	// SyncedAt is the time of the last successful sync.
	SyncedAt time.Time `json:"syncedAt,omitzero"`
}

// unconfirmed returns the entries of UpdatedAt that no successful sync has followed.
func (inv inventory) unconfirmed() map[string]time.Time {
	updates := maps.Clone(inv.UpdatedAt)
	maps.DeleteFunc(updates, func(_ string, at time.Time) bool { return !at.After(inv.SyncedAt) })
	return updates
}

// Rewind makes Sync repeat the updates made since the given time. Call it when a restore returns the
// cluster's data to that time. Objects that were not updated since then keep any edits that they had
// in the cluster.
func Rewind(tx store.Tx, uid string, to time.Time) error {
	return manifestsRecord.Update(tx, uid, func(inv *inventory) {
		for key, updated := range inv.UpdatedAt {
			if !updated.Before(to) {
				inv.Digests[key] = unknown
				inv.Source = ""
			}
		}
	})
}

func (y *Syncer) load(ctx context.Context, t *cloud.Tenant) (inv inventory, err error) {
	err = y.Store.View(ctx, func(r store.Reader) (err error) {
		inv, err = manifestsRecord.Read(r, t.UID)
		return err
	})
	return inv, err
}

// save stores digests and source if they differ from known.
func (y *Syncer) save(ctx context.Context, t *cloud.Tenant, known inventory, digests map[string]string, source string) error {
	if source == known.Source && maps.Equal(digests, known.Digests) {
		return nil
	}
	return cluster.Update(ctx, y.Store, t, func(tx store.Tx, current *cluster.Snapshot) error {
		if current.Restore != nil {
			return nil // The digests describe data that is being replaced.
		}
		return manifestsRecord.Update(tx, t.UID, func(inv *inventory) {
			if inv.UpdatedAt == nil {
				inv.UpdatedAt = map[string]time.Time{}
			}
			for key, old := range inv.Digests {
				if digests[key] != old {
					inv.UpdatedAt[key] = time.Now().UTC()
				}
			}
			inv.Digests = digests
			inv.Source = source
			if source != "" {
				inv.SyncedAt = time.Now().UTC()
			}
		})
	})
}
