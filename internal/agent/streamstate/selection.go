package streamstate

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"zombiezen.com/go/sqlite"
)

// Selection selects dead letters or entries of the buffer. The zero value selects none.
type Selection struct {
	// IDs that do not exist are skipped.
	IDs []int64
	// All selects those up to the ID Through or, if that is 0, those that exist at the start. A replayed
	// message that fails again is therefore not selected twice.
	All     bool
	Through int64
	// Deadline, if set, is when to give up with [ErrUnfinished].
	Deadline time.Time
}

// ErrUnfinished means that the deadline passed. Repeating the call continues the work.
var ErrUnfinished = errors.New("not finished before the deadline")

// These bound a transaction, and so both the time for which it blocks the stream's process and the disk
// space that its log needs.
const (
	stepRows  = 1000
	stepBytes = 1 << 20
	// lowSpaceDivisor shrinks the transactions on a nearly full disk.
	lowSpaceDivisor = 32
)

func (s *Store) lastID(table string) (id int64, err error) {
	err = s.locked(func() error {
		return s.query("SELECT max(id) FROM "+table, func(row *sqlite.Stmt) error {
			id = row.ColumnInt64(0)
			return nil
		})
	})
	if err != nil {
		return 0, fmt.Errorf("read the last ID of %s: %w", table, err)
	}
	return id, nil
}

// idRange includes both ends.
type idRange struct{ first, last int64 }

func (s *Store) ranges(table string, sel Selection) ([]idRange, error) {
	switch {
	case sel.All && sel.Through != 0:
		return []idRange{{1, sel.Through}}, nil
	case sel.All:
		last, err := s.lastID(table)
		return []idRange{{1, last}}, err
	}
	var ranges []idRange
	for _, id := range slices.Compact(slices.Sorted(slices.Values(sel.IDs))) {
		ranges = append(ranges, idRange{id, id})
	}
	return ranges, nil
}

// take calls remove, which must delete the row, for each selected row of table. It uses a series of short
// transactions, and returns the number of rows in those that it committed.
func (s *Store) take(table string, sel Selection, remove func(id int64) error) (total int64, err error) {
	pending, err := s.ranges(table, sel)
	if err != nil {
		return 0, err
	}
	for {
		maxRows, maxBytes := s.prepareStep()
		var ids []int64
		var lockedAt time.Time
		err := s.write(func() (err error) {
			lockedAt = time.Now()
			if ids, pending, err = s.nextRows(table, pending, maxRows, maxBytes); err != nil {
				return err
			}
			for _, id := range ids {
				if err := remove(id); err != nil {
					return err
				}
			}
			return nil
		})
		if err != nil {
			return total, err
		}
		total += int64(len(ids))
		if len(pending) == 0 {
			s.reclaimIfLow()
			return total, nil
		}
		if !sel.Deadline.IsZero() && time.Now().After(sel.Deadline) {
			return total, ErrUnfinished
		}
		// SQLite's writers poll for the lock. Without a pause, the stream's process would starve.
		<-time.After(time.Since(lockedAt))
	}
}

// prepareStep makes room for the next transaction, and returns its bounds.
func (s *Store) prepareStep() (maxRows, maxBytes int) {
	if s.reclaimIfLow() {
		return stepRows / lowSpaceDivisor, stepBytes / lowSpaceDivisor
	}
	return stepRows, stepBytes
}

// reclaimIfLow reports whether the disk is nearly full and, if so, returns unused space to it.
func (s *Store) reclaimIfLow() bool {
	if s.checkSpace(stepBytes, bufferReserve) == nil {
		return false
	}
	// If the checkpoint fails, the next write may still fit.
	_ = s.locked(func() error { return s.pragmas("wal_checkpoint(TRUNCATE)") })
	return true
}

// nextRows returns the first rows in the ranges, and the ranges that have more.
func (s *Store) nextRows(table string, ranges []idRange, maxRows, maxBytes int) (ids []int64, rest []idRange, err error) {
	query := "SELECT id, length(batch) FROM " + table + " WHERE id BETWEEN ? AND ? ORDER BY id"
	for i, r := range ranges {
		full := false
		err := s.query(query, func(row *sqlite.Stmt) error {
			full = len(ids) >= maxRows || maxBytes <= 0
			if full {
				return errStop
			}
			ids = append(ids, row.ColumnInt64(0))
			maxBytes -= row.ColumnInt(1)
			return nil
		}, r.first, r.last)
		if err != nil || full {
			return ids, ranges[i:], err
		}
	}
	return ids, nil, nil
}
