package repository

import (
	"context"
	"errors"
	"fmt"
)

// Inventory finds backups of one series that have lost objects. It reads no data and remembers what the
// backups need, so a check usually costs one listing. It is not safe for concurrent use.
type Inventory struct {
	repo   *Repository
	series string
	// needed has the objects of the backups in known, some of which may have been deleted since.
	needed ObjectSet
	known  map[ID]bool
}

// NewInventory returns an Inventory that has read nothing yet.
func (r *Repository) NewInventory(series string) *Inventory {
	return &Inventory{repo: r, series: series, needed: ObjectSet{}, known: map[ID]bool{}}
}

// Check returns the first of the committed backups ids that is incomplete, and ErrDamaged. It skips those that
// have been deleted. Any other error says nothing about the backups.
func (inv *Inventory) Check(ctx context.Context, ids []ID) (ID, error) {
	present, err := inv.repo.PresentObjects(ctx, inv.series)
	if err != nil {
		return ID{}, fmt.Errorf("list the blob store: %w", err)
	}
	if len(inv.needed.without(present)) > 0 {
		inv.forget()
	}
	for _, id := range ids {
		if inv.known[id] {
			continue
		}
		if err := inv.add(ctx, id, present); err != nil {
			inv.forget()
			if !errors.Is(err, ErrNotFound) {
				return id, err
			}
		}
	}
	return ID{}, nil
}

func (inv *Inventory) forget() {
	clear(inv.needed)
	clear(inv.known)
}

// add records the objects of a backup, and checks that they exist.
func (inv *Inventory) add(ctx context.Context, id ID, present ObjectSet) error {
	if err := inv.repo.addObjects(ctx, id, inv.needed); err != nil {
		return err
	}
	for name := range inv.needed.without(present).all { // a listing can lag behind
		key := inv.repo.objectKey(inv.series, name)
		exists, err := inv.repo.exists(ctx, key)
		if err != nil {
			return err
		}
		if !exists {
			return inv.repo.explainMissing(ctx, id, key)
		}
		present.add(name)
	}
	inv.known[id] = true
	return nil
}
