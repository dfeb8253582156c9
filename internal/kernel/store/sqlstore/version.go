package sqlstore

import (
	"fmt"

	"freehold.dev/freehold/internal/kernel/store"
)

// SchemaVersion identifies the format of a database in either backend: its tables and the values in
// them. CONTRIBUTING.md says when to increment it.
const SchemaVersion = 3

// CheckVersion returns [store.ErrVersion] unless version is SchemaVersion.
func CheckVersion(version int64) error {
	if version == SchemaVersion {
		return nil
	}
	remedy := "it cannot be upgraded, so use the Freehold build that wrote it, or start over with an empty data directory or database"
	if version > SchemaVersion {
		remedy = "upgrade Freehold or restore a backup"
	}
	return fmt.Errorf("%w: found schema version %d, but this build supports only version %d; %s", store.ErrVersion, version, SchemaVersion, remedy)
}
