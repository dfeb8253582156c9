package sqlstore

import (
	"context"
	"errors"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
)

// compactChunk limits the log entries deleted per transaction, so that other updates can
// interleave.
const compactChunk = 500

// Compact implements [store.Store].
func (db *Store) Compact(ctx context.Context, keep time.Duration, minEntries int) error {
	for {
		more := false
		err := db.writer.submit(ctx, func(t *tx) (err error) {
			more, err = t.compact(t.now.Add(-keep), int64(minEntries))
			return err
		})
		if err != nil || !more {
			return err
		}
	}
}

// compact deletes one chunk of the log entries that are older than cutoff and not among the last
// minEntries. It reports whether more may remain.
func (t *tx) compact(cutoff time.Time, minEntries int64) (more bool, err error) {
	if t.ended {
		return false, errTxDone
	}
	// Count entries instead of subtracting from the revision, because revisions can be skipped.
	newestExcess, err := queryInt(t.conn, "SELECT revision FROM log ORDER BY revision DESC LIMIT 1 OFFSET 0 + ?", max(minEntries, 0))
	if err != nil {
		return false, t.recordErr(err)
	}
	last := int64(0)
	scanned := 0
	err = t.conn.Query(func(r Row) error {
		revision, at := r.Int64(0), r.Int64(1)
		if revision > newestExcess || at >= cutoff.UnixMicro() {
			return errStopScan
		}
		last = revision
		scanned++
		return nil
	}, "SELECT revision, time FROM log ORDER BY revision LIMIT ?", compactChunk)
	if err != nil && !errors.Is(err, errStopScan) {
		return false, t.recordErr(err)
	}
	if last == 0 {
		return false, nil
	}
	if err := t.exec("DELETE FROM log WHERE revision <= ?", last); err != nil {
		return false, err
	}
	return scanned == compactChunk, t.exec("UPDATE metadata SET value = ? WHERE name = 'compacted'", last)
}

// errStopScan ends a query early.
var errStopScan = errors.New("stop scan")

// compactLoop compacts the log periodically until ctx is done.
func (db *Store) compactLoop(ctx context.Context) {
	o := db.options
	ticker := time.NewTicker(o.CompactEvery)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
			err := db.Compact(ctx, o.Keep, o.KeepEntries)
			if err != nil && ctx.Err() == nil && !errors.Is(err, store.ErrClosed) {
				o.Logger.Warn("change log compaction failed; will retry", "error", err, "retry_in", o.CompactEvery)
			}
		case <-ctx.Done():
			return
		}
	}
}
