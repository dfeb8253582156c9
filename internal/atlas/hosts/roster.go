package hosts

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"time"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

// roster lists the hosts of a region. The server signs it and leaves it with every host, so that a
// server with an older database can learn what has changed. A host can withhold its roster or present
// an old one, but cannot forge an entry.
type roster struct {
	Hosts   map[string]*atlas.HostEntry `json:"hosts,omitempty"`
	Removed removals                    `json:"removed,omitempty"`
}

// maxRosterRemovals is how many of the latest removals a roster lists.
const maxRosterRemovals = 256

// entryOf returns the complete entry of a stored host.
func entryOf(host *atlas.Host) *atlas.HostEntry {
	s := &host.Status
	return &atlas.HostEntry{
		RegisteredAt: s.RegisteredAt, Generation: host.Generation, LastPlacedAt: s.LastPlacedAt, Spec: host.Spec, API: apiAddress(s.Registration),
		Fingerprint: s.Certificate.Fingerprint, Registration: s.Registration, Labels: host.Labels,
	}
}

// sameMachine reports whether both entries lead to the same metald.
func sameMachine(a, b *atlas.HostEntry) bool { return a.API == b.API && a.Fingerprint == b.Fingerprint }

// removals has the time of the last removal of each name. It outlasts a later join under that name,
// because the removed machine still has a valid certificate.
type removals map[string]time.Time

func loadRemovals(r store.Reader) (removals, error) { return atlas.RemovedHosts(r) }

// recordRemoval records that every join under name until the given time is void.
func recordRemoval(tx store.Tx, name string, at time.Time) error {
	removed, err := loadRemovals(tx)
	if err != nil {
		return err
	}
	removed[name] = latest(removed[name], at)
	data, err := json.Marshal(removed)
	if err != nil {
		return fmt.Errorf("encode the removed hosts: %w", err)
	}
	return tx.PutBlob(atlas.RemovalsBlob, data)
}

// covers reports whether a join under name at the given time is void.
func (r removals) covers(name string, registeredAt time.Time) bool {
	at, ok := r[name]
	return ok && !at.Before(registeredAt)
}

// recent returns the removals that fit in a roster.
func (r removals) recent() removals {
	names := slices.SortedFunc(maps.Keys(r), func(a, b string) int { return r[b].Compare(r[a]) })
	recent := removals{}
	for _, name := range names[:min(len(names), maxRosterRemovals)] {
		recent[name] = r[name]
	}
	return recent
}

func latest(times ...time.Time) time.Time { return slices.MaxFunc(times, time.Time.Compare) }

// nowAfter returns the current time, or a time just after the given ones if the clock is behind them.
func nowAfter(times ...time.Time) time.Time {
	return latest(time.Now(), latest(times...).Add(time.Nanosecond)).UTC()
}
