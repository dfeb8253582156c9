package agent

import (
	"context"
	"fmt"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
)

// removeStreams removes the streams of a deleted node. If that fails, the next request to the hub
// returns node_deleted again, which causes a retry.
func (a *agent) removeStreams(ctx context.Context) {
	if err := a.core.RemoveAll(ctx); err != nil {
		a.config.Logger.ErrorContext(ctx, "failed to remove the streams of this deleted node", "error", err)
	}
	a.driver.wake()
	a.eraseValues(ctx)
}

// deletionCheckTimeout limits how long an enrollment waits for the hub that the node was
// enrolled with before.
const deletionCheckTimeout = 5 * time.Second

// wasDeleted reports whether the hub that the node last enrolled with says that the node was deleted.
// It has to ask, because an agent that was stopped at the time never learned of the deletion.
func (c *Config) wasDeleted(ctx context.Context, id *Identity, boot Boot) bool {
	client, err := id.client(c, nil)
	if err != nil {
		return false
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, deletionCheckTimeout)
	defer cancel()
	return client.Deleted(ctx, id.sessionRequest(boot, c))
}

// forgetStreams deletes all stream records, whose generations would conflict with those of a new
// node. The next agent kills the runs that have no record.
func forgetStreams(tx store.Tx) error {
	all, _, err := records.List(tx, store.Query{})
	if err != nil {
		return fmt.Errorf("list stream records: %w", err)
	}
	for _, r := range all {
		if _, err := tx.Delete(records.Kind.Name, r.Name, 0); err != nil {
			return fmt.Errorf("delete the record of stream %s: %w", r.Name, err)
		}
	}
	return nil
}
