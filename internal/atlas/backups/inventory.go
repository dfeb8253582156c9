package backups

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/backups/repository"
	"freehold.dev/freehold/internal/kernel/reconcile"
)

// inventoryInterval is the interval at which the objects of a series are listed, to notice that something else
// has deleted one. S3 needs about 260 requests to list a TiB.
const inventoryInterval = time.Hour

// inventory is what the server remembers between the listings of one series.
type inventory struct {
	// checkedAt is zero until the first listing.
	createdAt, checkedAt time.Time
	byRepository         map[*repository.Repository]*repository.Inventory
}

// dueAt returns the time of the next listing. If a backup was copied into the store, another server may be in
// the middle of deleting its data, so its series is watched closely for as long as that can take.
func (inv *inventory) dueAt(verified series) time.Time {
	isNewArrival := func(b *atlas.Backup) bool {
		return b.Status.Discovered && inv.checkedAt.Sub(b.CreatedAt) < sweepTimeout
	}
	switch {
	case inv.checkedAt.IsZero():
		return inv.createdAt.Add(recheckInterval)
	case slices.ContainsFunc(verified, isNewArrival):
		return inv.checkedAt.Add(recheckInterval)
	}
	return inv.checkedAt.Add(inventoryInterval)
}

// reconcileInventory lists the objects of a series if that is due. It has its own controller, because the
// verifications can be busy for hours.
func (s *Service) reconcileInventory(ctx context.Context, uid string) (reconcile.Result, error) {
	all, err := s.loadSeries(ctx, uid)
	if err != nil {
		return reconcile.Result{}, err
	}
	verified := all.filter(isVerified)
	if len(verified) == 0 {
		s.inventories.Delete(uid)
		return reconcile.Result{}, nil
	}
	value, _ := s.inventories.LoadOrStore(uid, &inventory{createdAt: time.Now(), byRepository: map[*repository.Repository]*repository.Inventory{}})
	inv, _ := value.(*inventory)
	if wait := time.Until(inv.dueAt(verified)); wait > 0 {
		return reconcile.Result{After: wait}, nil
	}
	if err := s.takeInventory(ctx, uid, inv, verified); err != nil {
		return reconcile.Result{}, reconcile.Expected(fmt.Errorf("look for missing backup data: %w", err))
	}
	inv.checkedAt = time.Now()
	return reconcile.Result{After: time.Until(inv.dueAt(verified))}, nil
}

func (s *Service) takeInventory(ctx context.Context, uid string, inv *inventory, verified series) error {
	idsByRepository := map[*repository.Repository][]repository.ID{}
	for _, b := range verified {
		repo, err := s.keys.repositoryOf(ctx, b)
		if err != nil {
			return err
		}
		idsByRepository[repo] = append(idsByRepository[repo], idOf(b))
	}
	for repo, ids := range idsByRepository {
		if inv.byRepository[repo] == nil {
			inv.byRepository[repo] = repo.NewInventory(uid)
		}
		id, err := inv.byRepository[repo].Check(ctx, ids)
		if errors.Is(err, repository.ErrDamaged) {
			return s.recordDamage(ctx, verified.latest(func(b *atlas.Backup) bool { return idOf(b) == id }), err)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
