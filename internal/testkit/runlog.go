package testkit

import (
	"slices"
	"strings"
	"sync"
	"testing"

	"freehold.dev/freehold/internal/testkit/wait"
)

// RunLog collects the output of a stream's run. It is safe for concurrent use.
type RunLog struct {
	mu    sync.Mutex
	lines []string
}

// Add records a line with its source in front, as in "stdout ready".
func (l *RunLog) Add(source, line string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lines = append(l.lines, source+" "+line)
}

// Lines returns the lines so far.
func (l *RunLog) Lines() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.lines)
}

// Has reports whether the log has exactly this line.
func (l *RunLog) Has(line string) bool { return slices.Contains(l.Lines(), line) }

// String returns the lines so far, separated by newlines.
func (l *RunLog) String() string { return strings.Join(l.Lines(), "\n") }

// UntilLine waits for a line with the prefix and returns the rest of it.
func (l *RunLog) UntilLine(t testing.TB, prefix string) string {
	t.Helper()
	var i int
	lines := wait.Until(t, "output "+prefix, func() ([]string, bool) {
		lines := l.Lines()
		i = slices.IndexFunc(lines, func(line string) bool { return strings.HasPrefix(line, prefix) })
		return lines, i >= 0
	})
	return strings.TrimSpace(lines[i][len(prefix):])
}
