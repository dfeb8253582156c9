package audit

import (
	"context"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// MaxListed limits a list to the newest matching entries. Use Filter.Until to reach older ones.
	MaxListed = 10_000
	// chunk is the number of rows read per store view.
	chunk = 1000
	// clockSlack is the largest backward clock step between entries that List tolerates.
	clockSlack = time.Hour
)

// Page is a page of entries, newest first. Total counts the matches, up to [MaxListed].
type Page struct {
	Entries []Entry
	Total   int
}

// List returns up to limit entries that match f, starting at offset.
func List(ctx context.Context, s store.Store, f Filter, offset, limit int) (Page, error) {
	page := Page{Entries: []Entry{}}
	err := walk(ctx, s, f.Principal, func(row store.Entry) (bool, error) {
		e, err := decode(row)
		if err != nil {
			return false, err
		}
		if !f.Since.IsZero() && e.Time.Before(f.Since.Add(-clockSlack)) {
			return false, nil
		}
		if f.matches(&e) {
			if page.Total >= offset && len(page.Entries) < limit {
				page.Entries = append(page.Entries, e)
			}
			page.Total++
		}
		return page.Total < MaxListed, nil
	})
	return page, err
}

// walk calls f for the rows of key, or all rows if key is empty, newest first, until f returns
// false.
func walk(ctx context.Context, s store.Store, key string, f func(store.Entry) (more bool, err error)) error {
	for before := int64(0); ; {
		rows, err := scan(ctx, s, store.Scan{Key: key, NewestFirst: true, Before: before, Limit: chunk})
		if err != nil {
			return err
		}
		for _, row := range rows {
			if more, err := f(row); err != nil || !more {
				return err
			}
			before = row.ID
		}
		if len(rows) < chunk {
			return nil
		}
	}
}

func scan(ctx context.Context, s store.Store, q store.Scan) (rows []store.Entry, err error) {
	err = s.View(ctx, func(r store.Reader) error {
		rows, err = r.Scan(table, q)
		return err
	})
	return rows, err
}
