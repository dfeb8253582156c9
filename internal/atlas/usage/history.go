package usage

import (
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
)

// The rows of both tables are samples, keyed by the UID of a VM or host. Those of a deleted object
// expire like any others.
const (
	fineTable, coarseTable = "usage-fine", "usage-coarse"

	finePeriod, fineRetention     = time.Minute, time.Hour
	coarsePeriod, coarseRetention = 10 * time.Minute, 24 * time.Hour

	scanPage = 100
	// maxExpiredRows keeps a transaction short when much has expired, as after a restore.
	maxExpiredRows = 50_000
)

func appendSample(tx store.Tx, table, uid string, s sample) error {
	data, err := json.Marshal(s)
	if err == nil {
		_, err = tx.Append(table, uid, data)
	}
	if err != nil {
		return fmt.Errorf("append to %s: %w", table, err)
	}
	return nil
}

// compact averages old fine samples into coarse ones, and deletes old coarse ones.
func compact(tx store.Tx, now time.Time) error {
	averages := map[string][]sample{}
	cutoff := now.Add(-fineRetention).Truncate(coarsePeriod)
	err := expire(tx, fineTable, cutoff, now, func(uid string, s sample) { averages[uid] = coarsen(averages[uid], s) })
	if err != nil {
		return err
	}
	for uid, samples := range averages {
		for _, s := range samples {
			if err := appendSample(tx, coarseTable, uid, s); err != nil {
				return err
			}
		}
	}
	return expire(tx, coarseTable, now.Add(-coarseRetention), now, func(string, sample) {})
}

// expire deletes the leading rows of a table that end before cutoff, and passes them to expired. It
// discards rows from the future, which a wrong clock has left and which would hold up all later ones.
func expire(tx store.Tx, table string, cutoff, now time.Time, expired func(uid string, s sample)) error {
	var last int64
scan:
	for range maxExpiredRows / scanPage {
		rows, err := tx.Scan(table, store.Scan{After: last, Limit: scanPage})
		if err != nil {
			return fmt.Errorf("read %s: %w", table, err)
		}
		for _, row := range rows {
			if s, ok := decode(row, now); ok {
				if !s.End.Before(cutoff) {
					break scan
				}
				expired(row.Key, s)
			}
			last = row.ID
		}
		if len(rows) < scanPage {
			break
		}
	}
	if last == 0 {
		return nil
	}
	return tx.Trim(table, "", last+1)
}

// decode returns the sample in row, and whether it is usable.
func decode(row store.Entry, now time.Time) (s sample, ok bool) {
	const maxClockSkew = 10 * time.Minute
	err := json.Unmarshal(row.Data, &s)
	return s, err == nil && s.Start.Before(s.End) && s.End.Before(now.Add(maxClockSkew))
}

// history returns the samples of an object, oldest first. They do not overlap, even if two leaders'
// clocks differed.
func history(r store.Reader, uid string, now time.Time) ([]sample, error) {
	var all []sample
	for _, table := range []string{coarseTable, fineTable} {
		rows, err := r.Scan(table, store.Scan{Key: uid})
		if err != nil {
			return nil, fmt.Errorf("read %s: %w", table, err)
		}
		for _, row := range rows {
			if s, ok := decode(row, now); ok {
				all = append(all, s)
			}
		}
	}
	slices.SortFunc(all, func(a, b sample) int { return a.Start.Compare(b.Start) })
	samples := []sample{}
	covered := now.Add(-coarseRetention)
	for _, s := range all {
		if !s.Start.Before(covered) {
			samples = append(samples, s)
			covered = s.End
		}
	}
	return samples, nil
}
