package ledger

import (
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// cursorBlob names the blob that holds the cursor of a node's latest stored report. It is separate
// from the node so that reports do not cause node events.
func cursorBlob(nodeUID string) string { return "hub/exchange/" + nodeUID }

func (nt *nodeTxn) loadCursor() error {
	data, err := nt.r.Blob(cursorBlob(nt.uid))
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	var stored struct {
		hub.Cursor
		Legacy map[string]legacyAttempt `json:"fetched"`
	}
	if err := json.Unmarshal(data, &stored); err != nil {
		return fmt.Errorf("decode report cursor of node %q: %w", nt.node, err)
	}
	nt.cursor = stored.Cursor
	return nt.migrateAttempts(stored.Legacy)
}

func (nt *nodeTxn) saveCursor(tx store.Tx) error {
	if !nt.cursorChanged {
		return nil
	}
	data, err := json.Marshal(nt.cursor)
	if err != nil {
		return err
	}
	return tx.PutBlob(cursorBlob(nt.uid), data)
}

// legacyAttempt is a dispatched attempt that an earlier version recorded only in the cursor blob.
type legacyAttempt struct {
	ID     string    `json:"attempt"`
	BootID string    `json:"boot_id"`
	At     time.Time `json:"at"`
}

// migrateAttempts moves legacy attempts, keyed by intent ID, to their intents. They cannot be
// dropped: the node may have run them, and a restart must not run twice.
func (nt *nodeTxn) migrateAttempts(attempts map[string]legacyAttempt) error {
	for id, a := range attempts {
		nt.cursorChanged = true
		o, err := nt.intent(id)
		if err != nil {
			return err
		}
		if o == nil {
			continue
		}
		o.Status.Dispatch(a.At, a.ID, hub.Boot{ID: a.BootID})
		if err := nt.intentChanged(o); err != nil {
			return err
		}
	}
	return nil
}
