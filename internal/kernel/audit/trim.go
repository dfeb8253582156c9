package audit

import (
	"context"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
)

// Retention limits the age and number of entries.
type Retention struct {
	Age  time.Duration
	Rows int
	// Anonymous limits the entries of unauthenticated callers, so that a flood of them cannot evict
	// other entries.
	Anonymous int
}

// DefaultRetention is the retention that the server uses.
var DefaultRetention = Retention{Age: 90 * 24 * time.Hour, Rows: 1_000_000, Anonymous: 100_000}

// Trim applies DefaultRetention.
func Trim(ctx context.Context, s store.Store, now time.Time) error {
	return DefaultRetention.Trim(ctx, s, now)
}

// Trim deletes the entries that exceed the limits.
func (k Retention) Trim(ctx context.Context, s store.Store, now time.Time) error {
	if err := trimByAge(ctx, s, now.Add(-k.Age)); err != nil {
		return err
	}
	if err := trimByCount(ctx, s, "", k.Rows); err != nil {
		return err
	}
	return trimByCount(ctx, s, anonymous, k.Anonymous)
}

// trimByAge deletes the entries older than cutoff.
func trimByAge(ctx context.Context, s store.Store, cutoff time.Time) error {
	for {
		rows, err := scan(ctx, s, store.Scan{Limit: chunk})
		if err != nil {
			return err
		}
		below := int64(0)
		for _, row := range rows {
			if !row.Time.Before(cutoff) {
				break
			}
			below = row.ID + 1
		}
		if below == 0 {
			return nil
		}
		if err := trim(ctx, s, "", below); err != nil {
			return err
		}
		if below <= rows[len(rows)-1].ID {
			return nil // the scan reached an entry that is recent enough to keep
		}
	}
}

// trimByCount deletes the oldest rows of key until at most keep remain. An empty key means all rows.
func trimByCount(ctx context.Context, s store.Store, key string, keep int) error {
	oldest, err := scan(ctx, s, store.Scan{Key: key, Limit: 1})
	if err != nil || len(oldest) == 0 {
		return err
	}
	newest, err := scan(ctx, s, store.Scan{Key: key, NewestFirst: true, Limit: 1})
	if err != nil || newest[0].ID-oldest[0].ID < int64(keep) { // the ID range bounds the row count
		return err
	}
	seen := 0
	last := int64(0)
	err = walk(ctx, s, key, func(row store.Entry) (bool, error) {
		seen++
		last = row.ID
		return seen < keep, nil
	})
	if err != nil || seen < keep {
		return err
	}
	return trim(ctx, s, key, last)
}

func trim(ctx context.Context, s store.Store, key string, below int64) error {
	return s.Update(ctx, func(tx store.Tx) error { return tx.Trim(table, key, below) })
}
