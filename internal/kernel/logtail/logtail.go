// Package logtail keeps the end of a process's log in memory, so that an API can serve it.
package logtail

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"sync"
	"time"

	"freehold.dev/freehold/api/meta"
)

const (
	// queueBytes bounds the warnings and errors, and separately the other lines. A flood of requests
	// therefore does not displace the error that explains it.
	queueBytes   = 256 << 10
	maxLineBytes = 16 << 10
	// maxValueLength is what remains of each value of a longer line.
	maxValueLength = 4000
	// headBytes covers the time and the level, with which each line begins.
	headBytes = 64
)

// Tail is the destination of a [log/slog.JSONHandler]. It is safe for concurrent use.
type Tail struct {
	version   string
	startedAt time.Time

	mu                sync.Mutex
	written           uint64
	routine, problems queue
}

type line struct {
	number uint64
	text   string
}

type queue struct {
	lines []line
	bytes int
}

// New returns the empty log of a process with the given version.
func New(version string) *Tail {
	return &Tail{version: version, startedAt: time.Now().UTC().Truncate(time.Second)}
}

// Write records p, which must be one line. It never fails.
func (t *Tail) Write(p []byte) (int, error) {
	head := p[:min(len(p), headBytes)]
	q := &t.routine
	if bytes.Contains(head, []byte(`"level":"WARN`)) || bytes.Contains(head, []byte(`"level":"ERROR`)) {
		q = &t.problems
	}
	text := shorten(bytes.TrimSuffix(p, []byte("\n")))

	t.mu.Lock()
	defer t.mu.Unlock()
	t.written++
	q.lines = append(q.lines, line{t.written, text})
	q.bytes += len(text)
	for q.bytes > queueBytes {
		q.bytes -= len(q.lines[0].text)
		q.lines[0] = line{}
		q.lines = q.lines[1:]
	}
	return len(p), nil
}

// shorten returns at most maxLineBytes of a line. If it can, it cuts the values, so that the line stays valid JSON.
func shorten(p []byte) string {
	var record map[string]any
	if len(p) > maxLineBytes && json.Unmarshal(p, &record) == nil {
		for key, value := range record {
			if text := fmt.Sprint(value); len(text) > maxValueLength {
				record[key] = fmt.Sprintf("%.*s…", maxValueLength, text)
			}
		}
		p, _ = json.Marshal(record) // it was decoded from JSON
	}
	return string(p[:min(len(p), maxLineBytes)])
}

// Read returns the lines that are still kept.
func (t *Tail) Read() meta.ProcessLog {
	t.mu.Lock()
	lines := slices.Concat(t.routine.lines, t.problems.lines)
	t.mu.Unlock()

	slices.SortFunc(lines, func(a, b line) int { return cmp.Compare(a.number, b.number) })
	log := meta.ProcessLog{Version: t.version, StartedAt: t.startedAt, Lines: make([]string, len(lines))}
	for i, l := range lines {
		log.Lines[i] = l.text
	}
	return log
}
