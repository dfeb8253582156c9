package apply

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"slices"
	"time"

	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/store"
)

// ErrNoLog means that the apply's log has been pruned.
var ErrNoLog = errors.New("the log is no longer available")

const (
	// logTable holds whole lines of text, keyed by run ID, in rows of about logRowBytes.
	logTable    = "apply-logs"
	logRowBytes = 64 << 10

	logPollInterval = 250 * time.Millisecond
)

// appendLog copies the new output of rec.Run from its file to the store. The caller must write rec.
func (s *Service) appendLog(tx store.Tx, rec *Record) error {
	f, err := os.Open(s.dir(rec.UID).Log(rec.Run.ID))
	if errors.Is(err, os.ErrNotExist) {
		return nil // No output yet, or the run is remote.
	}
	if err != nil {
		return fmt.Errorf("open the log of run %s: %w", rec.Run.ID, err)
	}
	defer f.Close() //nolint:errcheck // read-only
	unread := io.NewSectionReader(f, rec.Run.LogOffset, math.MaxInt64-rec.Run.LogOffset)
	reader := bufio.NewReader(unread)
	var row []byte
	for {
		line, err := reader.ReadBytes('\n')
		if err == nil {
			rec.Run.LogOffset += int64(len(line))
			if text := tofu.LogText(line); text != "" {
				row = append(row, text...)
				row = append(row, '\n')
			}
		}
		isLastRow := err != nil && len(row) > 0
		if len(row) >= logRowBytes || isLastRow {
			if _, err := tx.Append(logTable, rec.Run.ID, row); err != nil {
				return fmt.Errorf("store the log of run %s: %w", rec.Run.ID, err)
			}
			row = nil
		}
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return fmt.Errorf("read the log of run %s: %w", rec.Run.ID, err)
		}
	}
}

// pruneLogs deletes all but the tenant's newest keep logs. The caller must write rec.
func pruneLogs(tx store.Tx, rec *Record, keep int) error {
	for ; len(rec.Logs) > keep; rec.Logs = rec.Logs[1:] {
		if err := tx.Trim(logTable, rec.Logs[0], math.MaxInt64); err != nil {
			return fmt.Errorf("delete the log of run %s: %w", rec.Logs[0], err)
		}
	}
	return nil
}

// Log follows the OpenTofu output of an apply.
type Log struct {
	store   store.Store
	uid, id string
	// after is the ID of the last row that was returned.
	after int64
}

// Log returns an apply's log. It returns store.ErrNotFound if the tenant or apply does not exist, and
// ErrNoLog if the log has been pruned.
func (s *Service) Log(ctx context.Context, tenant, id string) (*Log, error) {
	a, err := s.Apply(ctx, tenant, id)
	if err != nil {
		return nil, err
	}
	var rec *Record
	err = s.Store.View(ctx, func(r store.Reader) (err error) {
		rec, err = recordOf(r, tenant)
		return err
	})
	if err != nil {
		return nil, err
	}
	if a.FinishedAt != nil && !slices.Contains(rec.Logs, id) {
		return nil, fmt.Errorf("apply %s: %w: only the last %d logs are retained", id, ErrNoLog, s.KeepRuns)
	}
	return &Log{store: s.Store, uid: rec.UID, id: id}, nil
}

// Next blocks until more lines are available. It returns io.EOF once the apply has finished and all
// lines have been read.
func (l *Log) Next(ctx context.Context) ([][]byte, error) {
	for {
		lines, err := l.read(ctx)
		// Retry during a store outage; otherwise the client would mistake a truncated log for a
		// complete one.
		failed := err != nil && !errors.Is(err, store.ErrUnavailable)
		if failed || len(lines) > 0 {
			return lines, err
		}
		select {
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-time.After(logPollInterval):
		}
	}
}

// read is like Next but does not block.
func (l *Log) read(ctx context.Context) (lines [][]byte, err error) {
	err = l.store.View(ctx, func(r store.Reader) error {
		rows, err := r.Scan(logTable, store.Scan{Key: l.id, After: l.after, Limit: 1})
		if err != nil {
			return fmt.Errorf("read the log of run %s: %w", l.id, err)
		}
		if len(rows) > 0 {
			l.after = rows[0].ID
			lines = bytes.Split(bytes.TrimSuffix(rows[0].Data, []byte("\n")), []byte("\n"))
			return nil
		}
		rec, err := ReadRecord(r, l.uid)
		if err == nil && !rec.isQueued(l.id) && !rec.isRunning(l.id) {
			return io.EOF
		}
		return err
	})
	return lines, err
}
