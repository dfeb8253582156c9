package lease

import (
	"errors"
	"fmt"

	"freehold.dev/freehold/internal/kernel/store"
)

// restoredBlob exists from a restore until the first request after the leases from before it have expired.
const restoredBlob = "hub/leases-restored"

// MarkRestored records that the database comes from a backup. It may lack the very node that holds a
// lease, so the next server lets no replica start for [Expiry].
func MarkRestored(tx store.Tx) error { return tx.PutBlob(restoredBlob, []byte("true")) }

func markedRestored(r store.Reader) (bool, error) {
	_, err := r.Blob(restoredBlob)
	if errors.Is(err, store.ErrNotFound) {
		return false, nil
	}
	if err != nil {
		return false, fmt.Errorf("check whether the database was restored: %w", err)
	}
	return true, nil
}
