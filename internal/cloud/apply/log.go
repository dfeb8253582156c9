package apply

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/store"
)

// ErrNoLog means that the apply's log has been pruned.
var ErrNoLog = errors.New("the log is no longer available")

const logPollInterval = 100 * time.Millisecond

// Log follows the OpenTofu output of an apply.
type Log struct {
	service *Service
	uid, id string
	path    string
	file    *os.File
	reader  *bufio.Reader
	partial []byte
	done    bool
}

// Log opens an apply's log, which the caller must close. It returns store.ErrNotFound if the tenant
// or apply does not exist, and ErrNoLog if the log has been pruned.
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
	l := &Log{service: s, uid: rec.UID, id: id, path: s.dir(rec.UID).Log(id)}
	if err := l.open(); err != nil {
		return nil, err
	}
	if l.done = a.FinishedAt != nil; l.done && l.file == nil {
		return nil, fmt.Errorf("apply %s: %w: only the last %d logs are retained", id, ErrNoLog, s.KeepRuns)
	}
	return l, nil
}

func (l *Log) open() error {
	f, err := os.Open(l.path)
	if errors.Is(err, os.ErrNotExist) {
		return nil // No output yet.
	}
	if err != nil {
		return err
	}
	l.file, l.reader = f, bufio.NewReader(f)
	return nil
}

// Close closes the log file.
func (l *Log) Close() error {
	if l.file == nil {
		return nil
	}
	return l.file.Close()
}

// Next blocks until more lines are available. It returns io.EOF once the apply has finished and all
// lines have been read.
func (l *Log) Next(ctx context.Context) ([][]byte, error) {
	tick := time.NewTicker(logPollInterval)
	defer tick.Stop()
	for {
		lines, err := l.read()
		if err != nil || len(lines) > 0 {
			return lines, err
		}
		if l.done {
			return nil, io.EOF
		}
		if l.done, err = l.finished(ctx); err != nil {
			return nil, err
		}
		if l.done {
			continue // Read the final lines.
		}
		select {
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-tick.C:
		}
	}
}

// maxLines limits the lines returned by one call to Next.
const maxLines = 500

func (l *Log) read() ([][]byte, error) {
	if l.file == nil {
		if err := l.open(); err != nil || l.file == nil {
			return nil, err
		}
	}
	var lines [][]byte
	for len(lines) < maxLines {
		part, err := l.reader.ReadBytes('\n')
		l.partial = append(l.partial, part...)
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return nil, err
		}
		if text := tofu.LogText(l.partial); text != "" {
			lines = append(lines, bytes.Split([]byte(text), []byte("\n"))...)
		}
		l.partial = l.partial[:0]
	}
	return lines, nil
}

// finished reports whether the apply is neither queued nor running.
func (l *Log) finished(ctx context.Context) (bool, error) {
	rec, err := l.service.Record(ctx, l.uid)
	if err != nil {
		return false, err
	}
	return (rec.Queued == nil || rec.Queued.ID != l.id) && (rec.Run == nil || rec.Run.ID != l.id), nil
}
