package removal

import (
	"context"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
)

// awaitUnprotected returns an error while removing m would destroy a protected object. The API checks
// the same when it accepts a change, but protection can be added later. A removal that can no longer be
// canceled is not held up.
func (r *Remover) awaitUnprotected(ctx context.Context, entry cluster.Removal, m *cloud.Machine) error {
	if entry.Committed {
		return nil
	}
	return r.Store.View(ctx, func(reader store.Reader) error { return r.checkProtection(reader, m) })
}

func (r *Remover) checkProtection(reader store.Reader, m *cloud.Machine) error {
	if r.CheckProtection == nil {
		return nil
	}
	return r.CheckProtection(reader, cluster.Consequence(m, meta.EffectWipe, "is reset"))
}
