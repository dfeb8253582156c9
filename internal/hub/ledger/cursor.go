package ledger

import (
	"encoding/json"
	"errors"
	"fmt"

	"freehold.dev/freehold/internal/kernel/store"
)

// cursorBlob names the blob that holds the cursor of a node's latest stored report. It is separate
// from the node so that reports do not cause node events.
func cursorBlob(nodeUID string) string { return "hub/cursor/" + nodeUID }

func (nt *nodeTxn) loadCursor() error {
	data, err := nt.r.Blob(cursorBlob(nt.uid))
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("read report cursor of node %q: %w", nt.node, err)
	}
	if err := json.Unmarshal(data, &nt.cursor); err != nil {
		return fmt.Errorf("decode report cursor of node %q: %w", nt.node, err)
	}
	return nil
}

func (nt *nodeTxn) saveCursor(tx store.Tx) error {
	if !nt.cursorChanged {
		return nil
	}
	data, err := json.Marshal(nt.cursor)
	if err != nil {
		return fmt.Errorf("encode report cursor of node %q: %w", nt.node, err)
	}
	return tx.PutBlob(cursorBlob(nt.uid), data)
}
