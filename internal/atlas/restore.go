package atlas

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

// ReasonRestoring is the reason why a VM is not Ready while a restore fills or replaces its disks.
const ReasonRestoring = "Restoring"

// AwaitsRestore reports whether a VM or volume was created for a restore, and does not have its data yet.
func AwaitsRestore(m *store.Metadata) bool {
	return m.Annotations[atlasv1.AnnotationAwaitsRestore] != ""
}

// ClearAwaitsRestore records that a VM or volume has its data. Copies of m are not affected.
func ClearAwaitsRestore(m *store.Metadata) {
	m.Annotations = maps.Clone(m.Annotations)
	delete(m.Annotations, atlasv1.AnnotationAwaitsRestore)
}

// UnfinishedRestores returns the restores that have value in index, and have neither completed nor failed.
func UnfinishedRestores(r store.Reader, index, value string) ([]*Restore, error) {
	all, _, err := Restores.List(r, store.Query{Index: index, Value: value})
	if err != nil {
		return nil, fmt.Errorf("find the restores of %s: %w", value, err)
	}
	return slices.DeleteFunc(all, RestoreEnded), nil
}

func neededBlobsOf(o *store.Object) []string {
	var r Restore
	_ = json.Unmarshal(o.Status, &r.Status) // a malformed object fails when it is read
	if RestoreEnded(&r) {
		return nil
	}
	return BlobsOf(o)
}
