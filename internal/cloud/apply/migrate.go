package apply

import (
	"encoding/json"
	"fmt"
	"math"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/store"
)

// legacyHistoryTable is where earlier releases stored finished applies, keyed by tenant UID.
const legacyHistoryTable = "applies"

// migrateHistory moves a tenant's rows from legacyHistoryTable to apply objects, preserving their
// order.
func migrateHistory(tx store.Tx, rec *Record) error {
	rows, err := tx.Scan(legacyHistoryTable, store.Scan{Key: rec.UID})
	if err != nil || len(rows) == 0 {
		return err
	}
	for _, row := range rows {
		var old struct {
			cloudv1.Apply
			Resources []tofu.Resource `json:"resources"`
		}
		if err := json.Unmarshal(row.Data, &old); err != nil {
			return fmt.Errorf("decode history row %d: %w", row.ID, err)
		}
		old.Apply.Resources = applyResources(old.Resources)
		if err := putApply(tx, rec, old.Apply); err != nil {
			return err
		}
	}
	return tx.Trim(legacyHistoryTable, rec.UID, math.MaxInt64)
}
