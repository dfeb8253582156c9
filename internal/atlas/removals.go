package atlas

import (
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
)

// RemovalsBlob holds the result of [RemovedHosts] as JSON.
const RemovalsBlob = "atlas/removed-hosts"

// RemovedHosts returns the time at which a host of each name was last removed.
func RemovedHosts(r store.Reader) (map[string]time.Time, error) {
	removed := map[string]time.Time{}
	data, err := r.Blob(RemovalsBlob)
	if errors.Is(err, store.ErrNotFound) {
		return removed, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read the removed hosts: %w", err)
	}
	if err := json.Unmarshal(data, &removed); err != nil {
		return nil, fmt.Errorf("decode the removed hosts: %w", store.DecodeError(err))
	}
	return removed, nil
}
