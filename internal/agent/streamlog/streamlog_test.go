package streamlog_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	agentv1 "freehold.dev/freehold/api/agent"
	"freehold.dev/freehold/internal/agent/streamlog"
	"freehold.dev/freehold/internal/testkit/wait"
)

func open(t *testing.T, dir string, boot int64) *streamlog.Store {
	t.Helper()
	b, err := streamlog.Open(dir, boot)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = b.Close() })
	return b
}

// readNow reads without waiting.
func readNow(t *testing.T, b *streamlog.Store, stream string, after int64, limit int) agentv1.Response {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	out, err := b.Read(ctx, stream, after, limit)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

func texts(a agentv1.Response) string {
	var out []string
	for _, l := range a.Lines {
		out = append(out, l.Text)
	}
	return strings.Join(out, " ")
}

func TestLinesAreReadOnceInOrder(t *testing.T) {
	b := open(t, t.TempDir(), 1)
	for i := range 5 {
		b.Append("a", "stdout", fmt.Sprintf("%d\n", i))
	}
	first := readNow(t, b, "a", 0, 2)
	if texts(first) != "3 4" {
		t.Errorf("the last two: %q", texts(first))
	}
	b.Append("a", "stderr", "5")
	b.Append("b", "stdout", "not a's")
	b.Append("a", "stderr", "6")
	next := readNow(t, b, "a", first.Next, 1)
	if texts(next) != "5" || next.Lines[0].Source != "stderr" {
		t.Errorf("next: %+v", next)
	}
	if rest := readNow(t, b, "a", next.Next, 0); texts(rest) != "6" {
		t.Errorf("rest: %q", texts(rest))
	}
}

func TestReadWaitsForLine(t *testing.T) {
	b := open(t, t.TempDir(), 1)
	b.Append("a", "stdout", "old")
	last := readNow(t, b, "a", 0, 10)
	got := make(chan agentv1.Response, 1)
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	go func() {
		out, _ := b.Read(ctx, "a", last.Next, 10)
		got <- out
	}()
	b.Append("a", "stdout", "new")
	if out := <-got; texts(out) != "new" {
		t.Errorf("%q", texts(out))
	}
}

func TestLogSurvivesRestart(t *testing.T) {
	dir := t.TempDir()
	b := open(t, dir, 1)
	b.Append("a", "stdout", "first")
	before := readNow(t, b, "a", 0, 10)
	if err := os.WriteFile(filepath.Join(dir, "a.log"), append(read(t, dir), `{"c":`...), 0o600); err != nil { // simulate a torn write
		t.Fatal(err)
	}
	b = open(t, dir, 2)
	b.Append("a", "stdout", "second")
	if out := readNow(t, b, "a", before.Next, 10); texts(out) != "second" || out.Next <= before.Next {
		t.Errorf("%q at %d, after %d", texts(out), out.Next, before.Next)
	}
	b = open(t, dir, 3)
	if out := readNow(t, b, "a", 0, 10); texts(out) != "first second" {
		t.Errorf("%q", texts(out))
	}
	if err := os.RemoveAll(dir); err != nil { // simulate a power loss
		t.Fatal(err)
	}
	last := readNow(t, b, "a", 0, 10).Next
	b = open(t, dir, 4)
	b.Append("a", "stdout", "after")
	if out := readNow(t, b, "a", last, 10); texts(out) != "after" {
		t.Errorf("a cursor was used twice: %+v", out)
	}
}

func read(t *testing.T, dir string) []byte {
	t.Helper()
	raw, err := os.ReadFile(filepath.Join(dir, "a.log"))
	if err != nil {
		t.Fatal(err)
	}
	return raw
}

func TestSizeLimits(t *testing.T) {
	dir := t.TempDir()
	b := open(t, dir, 1)
	line := strings.Repeat("é", streamlog.MaxLine)
	for range 1000 {
		b.Append("a", "stdout", line)
	}
	out := readNow(t, b, "a", 0, 10000)
	size := 0
	for _, l := range out.Lines {
		size += len(l.Text)
	}
	if size > 600<<10 || len(out.Lines[0].Text) > streamlog.MaxLine+4 {
		t.Errorf("%d bytes in memory, lines of %d", size, len(out.Lines[0].Text))
	}
	files, err := os.ReadDir(dir)
	if err != nil {
		t.Fatal(err)
	}
	onDisk := int64(0)
	for _, f := range files {
		info, err := f.Info()
		if err != nil {
			t.Fatal(err)
		}
		onDisk += info.Size()
	}
	if onDisk > 3<<20 {
		t.Errorf("%d bytes on disk", onDisk)
	}
}

func TestRemove(t *testing.T) {
	b := open(t, t.TempDir(), 1)
	b.Append("a", "stdout", "old")
	last := readNow(t, b, "a", 0, 1).Next
	if err := b.Remove("a"); err != nil {
		t.Fatal(err)
	}
	b.Append("a", "stdout", "new")
	if out := readNow(t, b, "a", 0, 10); texts(out) != "new" || out.Next <= last {
		t.Errorf("%+v after %d", out, last)
	}
	if _, err := b.Read(t.Context(), "other", 0, 1); !errors.Is(err, streamlog.ErrUnknown) {
		t.Errorf("%v", err)
	}
}
