package rollback

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

// marker is what a machine stores about the latest desired state of its tenant.
type marker struct {
	// Tenant is the tenant's UID. A machine keeps its marker when it moves to another tenant.
	Tenant string `json:"tenant"`
	Number int64  `json:"number"`
	Digest string `json:"digest"`
}

func (m marker) String() string {
	text, _ := json.Marshal(m) // Cannot fail: it holds only plain values.
	return string(text)
}

// parseMarker returns the zero value if text is not a marker.
func parseMarker(text string) marker {
	var m marker
	if json.Unmarshal([]byte(text), &m) != nil {
		return marker{}
	}
	return m
}

// witnesses returns the machines that the database expects to run the tenant's configuration.
func witnesses(s *cluster.Snapshot) []*cloud.Machine {
	return cluster.Filter(s.Machines, func(m *cloud.Machine) bool {
		return (s.Configured(m) || m.Status.Role != "") && !cluster.Forced(m)
	})
}

// doubt returns why the markers that were read do not suffice to act on s, or nil if they do.
//
// A machine that was off while the state changed has an old marker. That is likely for one that is
// being removed, so it confirms nothing. A worker confirms only if no control-plane machine is silent.
func (o *observations) doubt(s *cluster.Snapshot, started time.Time) *UnverifiedError {
	if s.Sequence.Number == 0 || !s.Bootstrap.Done {
		return nil // The machines are not known to have markers, or data.
	}
	var doubt UnverifiedError
	var takenOver, workerConfirms bool
	for _, m := range witnesses(s) {
		has, read := o.markers[m.UID]
		ours := read && (has.Tenant == s.Tenant.UID || has.Tenant == "")
		switch {
		case ours && s.Removals.Has(cluster.Slot(m)):
			doubt.Leaving = append(doubt.Leaving, m)
		case ours && cluster.IsControlPlane(m):
			return nil
		case ours:
			workerConfirms = true
		case read:
			// It accepts the tenant's credentials, so the cluster may have been imported as another tenant.
			takenOver = true
			doubt.Left = append(doubt.Left, m)
		case o.foreign[m.UID]:
			doubt.Foreign = append(doubt.Foreign, m)
		case o.reset[m.UID] || (m.Status.Connected && m.Status.Maintenance):
			doubt.Left = append(doubt.Left, m)
		default:
			doubt.Silent = append(doubt.Silent, m)
		}
	}
	if workerConfirms && !slices.ContainsFunc(doubt.Silent, cluster.IsControlPlane) {
		return nil
	}
	// A deletion cannot be canceled, and itself leaves no machine to ask.
	teardownBegan := slices.ContainsFunc(s.Removals.Entries, func(r cluster.Removal) bool { return r.Reason == cluster.RemovalTenantDeleted })
	deletionStands := s.Tenant.Deleting() && (teardownBegan || !s.Tenant.DeletionTimestamp.Before(started)) && !takenOver
	if deletionStands || len(doubt.Left)+len(doubt.Foreign)+len(doubt.Silent) == 0 {
		return nil
	}
	return &doubt
}

// nextSequence returns the sequence record that s should have, given the markers of its machines.
func nextSequence(s *cluster.Snapshot, markers map[string]marker) cluster.Sequence {
	stored := s.Sequence
	var latest marker
	reused := false // The number was given to a lost state before it was given to the stored one.
	for _, m := range markers {
		if m.Tenant != s.Tenant.UID {
			continue
		}
		if m.Number > latest.Number {
			latest = m
		}
		reused = reused || (m.Number == stored.Number && m.Digest != stored.Digest)
	}
	digest := desiredDigest(s)
	switch {
	case latest.Number > stored.Number:
		// The lost changes do not matter if they led back to the same state.
		return cluster.Sequence{Number: latest.Number, Digest: latest.Digest, RolledBack: latest.Digest != digest, AddonEpoch: stored.AddonEpoch}
	case stored.RolledBack:
		return stored // Only Resolve ends a rollback.
	case reused:
		return cluster.Sequence{Number: stored.Number, Digest: stored.Digest, RolledBack: true, AddonEpoch: stored.AddonEpoch}
	case stored.Digest != digest:
		return cluster.Sequence{Number: stored.Number + 1, Digest: digest, AddonEpoch: stored.AddonEpoch}
	}
	return stored
}

// SameState reports whether two snapshots of a tenant have the same desired state and sequence record.
func SameState(a, b *cluster.Snapshot) bool {
	return a.Sequence == b.Sequence && a.Tenant.Deleting() == b.Tenant.Deleting() && desiredDigest(a) == desiredDigest(b)
}

// desiredDigest hashes everything in s that can make the controllers change a machine, or keep them from it.
func desiredDigest(s *cluster.Snapshot) string {
	state := []any{s.Tenant.Spec, meta.Protected(s.Tenant.Annotations)}
	for _, g := range s.Groups {
		state = append(state, g.Name, g.Spec, g.Deleting(), g.Annotations[cloudv1.AnnotationReplaceMachines], meta.Protected(g.Annotations))
	}
	for _, p := range s.Patches {
		state = append(state, p.Name, p.Spec, p.Deleting())
	}
	for _, m := range s.Machines {
		state = append(state, m.Name, cluster.Slot(m), m.Deleting(), cloud.MarkedForRemoval(m), m.Spec.Restart.Pending(), meta.Protected(m.Annotations))
	}
	if s.Restore != nil {
		state = append(state, s.Restore.UID)
	}
	if r := s.Tenant.Status.Rotation; r != nil {
		state = append(state, r.ID, r.Phase)
	}
	text, _ := json.Marshal(state) // Cannot fail: the specs were decoded from JSON.
	sum := sha256.Sum256(text)
	return hex.EncodeToString(sum[:16])
}
