package atlas

import (
	"fmt"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
)

// UnstoredSnapshots returns the names of the snapshots that a user has requested, that match, and that
// are still on their way to the blob store.
func UnstoredSnapshots(r store.Reader, q store.Query, match func(*Snapshot) bool) (names []string, _ error) {
	snapshots, _, err := Snapshots.List(r, q)
	if err != nil {
		return nil, fmt.Errorf("list snapshots: %w", err)
	}
	for _, s := range snapshots {
		_, stored := s.Status.Content.Files[atlasv1.FileRootFS]
		ended := stored || s.Deleting() || IsTrue(s.Status.Readiness, meta.ConditionStalled)
		if !ended && s.Labels[atlasv1.LabelReason] != atlasv1.ReasonSchedule && match(s) {
			names = append(names, s.Name)
		}
	}
	return names, nil
}
