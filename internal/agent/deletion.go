package agent

import (
	"context"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/kernel/store"
)

// removeStreams removes the streams of a deleted node. The hub repeats its statement in response to
// every request, so a failure is retried.
func (a *agent) removeStreams(ctx context.Context) {
	if err := a.core.RemoveAll(ctx); err != nil {
		a.config.Logger.ErrorContext(ctx, "failed to remove the streams of this deleted node", "error", err)
	}
	a.driver.wake()
}

// deletionCheckTimeout limits how long an enrollment waits for the hub of the previous one.
const deletionCheckTimeout = 5 * time.Second

// wasDeleted reports whether the hub of the stored identity states that its node was deleted. The
// agent may have been stopped since before the deletion.
func (c *Config) wasDeleted(ctx context.Context, s store.Store, boot Boot) bool {
	id, err := loadIdentity(ctx, s)
	if err != nil {
		return false
	}
	client, err := id.client(c)
	if err != nil {
		return false
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, deletionCheckTimeout)
	defer cancel()
	return client.Deleted(ctx, id.sessionRequest(boot, c))
}

// forgetStreams kills the processes of all stored streams and deletes their records, whose
// generations would conflict with those of a new node.
func forgetStreams(ctx context.Context, s store.Store, engines map[hubv1.Engine]engine.Engine) error {
	var all []*store.Resource[Record, struct{}]
	err := s.View(ctx, func(r store.Reader) (err error) {
		all, _, err = records.List(r, store.Query{})
		return err
	})
	if err != nil {
		return err
	}
	var tokens []string
	for _, r := range all {
		tokens = append(tokens, r.Spec.Runs...)
	}
	cleanCtx, cancel := context.WithTimeout(ctx, cleanTimeout)
	defer cancel()
	for _, eng := range engines {
		if err := eng.Clean(cleanCtx, tokens); err != nil {
			return err
		}
	}
	return s.Update(ctx, func(tx store.Tx) error {
		for _, r := range all {
			if _, err := tx.Delete(records.Kind.Name, r.Name, 0); err != nil {
				return err
			}
		}
		return nil
	})
}
