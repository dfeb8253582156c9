// Package streamlog stores the recent output of each stream, with bounded memory and disk use.
//
// Cursors are never reused, because their high bits are the agent's boot number. Lines survive an
// agent crash, but the most recent ones may be lost in a power failure.
package streamlog

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
)

// Limits per stream.
const (
	// MaxLine is the length in bytes at which a line is truncated.
	MaxLine = 8 << 10
	// keptLines and keptBytes limit the in-memory lines, from which reads are served.
	keptLines = 2000
	keptBytes = 512 << 10
	// maxFile is the size at which the file is rotated. One old file is kept.
	maxFile = 1 << 20
	// MaxRead is the maximum number of lines per read.
	MaxRead = 1000
)

// ErrUnknown means that the stream has no log.
var ErrUnknown = errors.New("the stream has no log on this node")

// Store holds the logs of all streams. It is safe for concurrent use.
type Store struct {
	dir  string
	boot int64 // the boot number, shifted into the high bits of a cursor

	mu   sync.Mutex
	logs map[string]*log
}

// Open loads the logs in dir, creating it if necessary. bootSeq must increase with every call.
func Open(dir string, bootSeq int64) (*Store, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("open stream logs: %w", err)
	}
	s := &Store{dir: dir, boot: bootSeq << 32, logs: map[string]*log{}}
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, fmt.Errorf("open stream logs: %w", err)
	}
	for _, e := range entries {
		if stream, found := strings.CutSuffix(e.Name(), suffix); found {
			s.log(stream).load()
		}
	}
	return s, nil
}

const (
	suffix    = ".log"
	oldSuffix = ".log.old"
)

// log is the log of one stream.
type log struct {
	path string

	mu    sync.Mutex
	lines []entry
	bytes int
	next  int64
	file  *os.File
	size  int64
	// torn means that the file may end with a partial line.
	torn bool
	// appended is closed and replaced when a line is added.
	appended chan struct{}
}

// entry is the on-disk form of a line.
type entry struct {
	Cursor int64 `json:"c"`
	hubv1.LogLine
}

func (s *Store) log(stream string) *log {
	s.mu.Lock()
	defer s.mu.Unlock()
	l := s.logs[stream]
	if l == nil {
		l = &log{path: filepath.Join(s.dir, stream), next: s.boot + 1, appended: make(chan struct{})}
		s.logs[stream] = l
	}
	return l
}

// Append adds a line. If the disk is full, the line is kept only in memory.
func (s *Store) Append(stream, source, text string) {
	l := s.log(stream)
	l.mu.Lock()
	defer l.mu.Unlock()
	e := entry{Cursor: l.next, Time: time.Now().UTC(), Source: source, Text: truncate(text)}
	l.next++
	l.keep(e)
	l.write(e)
	close(l.appended)
	l.appended = make(chan struct{})
}

func truncate(text string) string {
	text = strings.TrimRight(text, "\r\n")
	if len(text) > MaxLine {
		text = strings.ToValidUTF8(text[:MaxLine], "") + "…"
	}
	return strings.ToValidUTF8(text, "�")
}

// keep adds e to the lines in memory, and drops the oldest ones that exceed the limits.
func (l *log) keep(e entry) {
	l.lines = append(l.lines, e)
	l.bytes += len(e.Text)
	for len(l.lines) > keptLines || l.bytes > keptBytes {
		l.bytes -= len(l.lines[0].Text)
		l.lines[0] = entry{}
		l.lines = l.lines[1:]
	}
}

// write appends e to the file, and rotates the file when it is full. It ignores errors, because a
// logging failure must not stop a stream.
func (l *log) write(e entry) {
	raw, err := json.Marshal(e)
	if err != nil {
		return
	}
	if l.file == nil {
		if l.file, err = os.OpenFile(l.path+suffix, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600); err != nil {
			return
		}
		if info, err := l.file.Stat(); err == nil {
			l.size = info.Size()
		}
	}
	raw = append(raw, '\n')
	if l.torn {
		raw = append([]byte{'\n'}, raw...) // terminate the partial line
	}
	n, _ := l.file.Write(raw)
	if n > 0 {
		l.torn = n < len(raw)
	}
	l.size += int64(n)
	if l.size >= maxFile {
		_ = l.file.Close()
		l.file = nil
		l.size = 0
		l.torn = false
		_ = os.Rename(l.path+suffix, l.path+oldSuffix)
	}
}

// load reads the lines of earlier boots, skipping corrupt ones.
func (l *log) load() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, name := range []string{l.path + oldSuffix, l.path + suffix} {
		f, err := os.Open(name)
		if err != nil {
			continue
		}
		scanner := bufio.NewScanner(f)
		scanner.Buffer(nil, 16*MaxLine)
		for scanner.Scan() {
			var e entry
			if json.Unmarshal(scanner.Bytes(), &e) == nil && e.Cursor > 0 {
				l.keep(e)
				l.next = max(l.next, e.Cursor+1)
			}
		}
		_ = f.Close()
	}
	l.torn = true // the last boot may have crashed during a write
}

// Read returns up to limit lines after a cursor, or the latest lines if after is 0. The limit
// defaults to and is capped at [MaxRead]. If there are no lines, Read waits; when ctx is done it
// returns an empty result, not an error.
func (s *Store) Read(ctx context.Context, stream string, after int64, limit int) (agentv1.Response, error) {
	s.mu.Lock()
	l := s.logs[stream]
	s.mu.Unlock()
	if l == nil {
		return agentv1.Response{}, ErrUnknown
	}
	if limit <= 0 || limit > MaxRead {
		limit = MaxRead
	}
	for {
		out, appended := l.read(after, limit)
		if len(out.Lines) > 0 {
			return out, nil
		}
		select {
		case <-appended:
		case <-ctx.Done():
			return out, nil
		}
	}
}

func (l *log) read(after int64, limit int) (agentv1.Response, <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	from := len(l.lines)
	for from > 0 && l.lines[from-1].Cursor > after {
		from--
	}
	to := min(len(l.lines), from+limit)
	if after <= 0 {
		from, to = max(0, len(l.lines)-limit), len(l.lines)
	}
	out := agentv1.Response{Lines: []hubv1.LogLine{}, Next: max(after, 0)}
	for _, e := range l.lines[from:to] {
		out.Lines = append(out.Lines, e.LogLine)
		out.Next = e.Cursor
	}
	return out, l.appended
}

// Streams returns the IDs of the streams that have log lines.
func (s *Store) Streams() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	var out []string
	for stream, l := range s.logs {
		if l.hasLines() {
			out = append(out, stream)
		}
	}
	return out
}

func (l *log) hasLines() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.lines) > 0
}

// Remove deletes a stream's log. Its cursors are not reused.
func (s *Store) Remove(stream string) error {
	s.mu.Lock()
	l := s.logs[stream]
	s.mu.Unlock()
	if l == nil {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.file != nil {
		_ = l.file.Close()
	}
	l.lines = nil
	l.bytes = 0
	l.file = nil
	l.size = 0
	var errs []error
	for _, name := range []string{l.path + oldSuffix, l.path + suffix} {
		if err := os.Remove(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// Close closes the files.
func (s *Store) Close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	var errs []error
	for _, l := range s.logs {
		l.mu.Lock()
		if l.file != nil {
			errs = append(errs, l.file.Close())
			l.file = nil
		}
		l.mu.Unlock()
	}
	return errors.Join(errs...)
}
