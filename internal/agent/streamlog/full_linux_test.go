package streamlog_test

import (
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

// limitFiles simulates a full disk by limiting file sizes while f runs.
func limitFiles(t *testing.T, size uint64, f func()) {
	t.Helper()
	signal.Ignore(syscall.SIGXFSZ)
	defer signal.Reset(syscall.SIGXFSZ)
	var before syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_FSIZE, &before); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Setrlimit(syscall.RLIMIT_FSIZE, &syscall.Rlimit{Cur: size, Max: before.Max}); err != nil {
		t.Fatal(err)
	}
	f()
	if err := syscall.Setrlimit(syscall.RLIMIT_FSIZE, &before); err != nil {
		t.Fatal(err)
	}
}

func TestPartialWrite(t *testing.T) {
	dir := t.TempDir()
	b := open(t, dir, 1)
	b.Append("a", "stdout", "first")
	info, err := os.Stat(filepath.Join(dir, "a.log"))
	if err != nil {
		t.Fatal(err)
	}
	limitFiles(t, uint64(info.Size())+20, func() {
		b.Append("a", "stdout", "cut")
		b.Append("a", "stdout", "lost")
	})
	b.Append("a", "stdout", "second")
	if raw := string(read(t, dir)); strings.Contains(raw, "cut") || strings.Count(raw, "{") != 3 {
		t.Fatalf("no line was truncated: %s", raw)
	}
	if out := readNow(t, open(t, dir, 2), "a", 0, 10); texts(out) != "first second" {
		t.Errorf("%q", texts(out))
	}
}
