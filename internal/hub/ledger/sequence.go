package ledger

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
)

// Blob names of the sequence counters.
const (
	sequenceIntent = "hub/sequence/intent"
	sequenceConfig = "hub/sequence/config"
)

// lastInSequence returns the value of a counter, which is 0 at first.
func lastInSequence(r store.Reader, sequence string) (int64, error) {
	stored, err := r.Blob(sequence)
	if errors.Is(err, store.ErrNotFound) {
		return 0, nil
	}
	if err != nil {
		return 0, fmt.Errorf("read sequence %s: %w", sequence, err)
	}
	last, err := strconv.ParseInt(string(stored), 10, 64)
	if err != nil {
		return 0, fmt.Errorf("sequence %s: %w", sequence, err)
	}
	return last, nil
}

// nextSequence increments a counter and returns its new value, starting at 1.
func nextSequence(tx store.Tx, sequence string) (int64, error) {
	last, err := lastInSequence(tx, sequence)
	if err != nil {
		return 0, err
	}
	return last + 1, tx.PutBlob(sequence, strconv.AppendInt(nil, last+1, 10))
}

// MarkRestored advances the counters of a restored database beyond the config versions and intent IDs that
// were issued after its backup. They continue from the time in milliseconds, because a fixed step would
// repeat if the same backup were restored again. It also restarts the retention of unused config versions.
func MarkRestored(tx store.Tx, now time.Time) error {
	const minStep = 1_000_000 // in case the clock is behind
	for _, sequence := range []string{sequenceConfig, sequenceIntent} {
		next, err := nextSequence(tx, sequence)
		if err != nil {
			return err
		}
		if err := tx.PutBlob(sequence, strconv.AppendInt(nil, max(next+minStep, now.UnixMilli()), 10)); err != nil {
			return fmt.Errorf("advance sequence %s: %w", sequence, err)
		}
	}
	return restartAllRetention(tx)
}

func intentID(generation, sequence int64) string {
	return "intent-" + strconv.FormatInt(generation, 10) + "-" + strconv.FormatInt(sequence, 10)
}

// attemptID ends in a random suffix, because a database that is rolled back without [MarkRestored] reuses intent IDs.
func attemptID(intent, random string) string {
	return "attempt-" + strings.TrimPrefix(intent, "intent-") + "-" + random
}

// intentOf returns the intent ID embedded in an attempt ID, or "" if the ID is malformed.
func intentOf(attempt string) string {
	rest, ok := strings.CutPrefix(attempt, "attempt-")
	end := strings.LastIndexByte(rest, '-')
	if !ok || end < 0 {
		return ""
	}
	return "intent-" + rest[:end]
}
