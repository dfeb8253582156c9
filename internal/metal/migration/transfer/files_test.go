package transfer

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/migration"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// bufferConn is a connection that reads from and writes to a buffer.
type bufferConn struct {
	net.Conn
	buffer *bytes.Buffer
}

func (c bufferConn) Read(p []byte) (int, error)     { return c.buffer.Read(p) }
func (c bufferConn) Write(p []byte) (int, error)    { return c.buffer.Write(p) }
func (bufferConn) SetReadDeadline(time.Time) error  { return nil }
func (bufferConn) SetWriteDeadline(time.Time) error { return nil }

func must(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// testFiles creates a file with data, zeros and holes, an empty file, and a small one.
func testFiles(t *testing.T) (paths []string) {
	t.Helper()
	data := make([]byte, 3*chunkBytes+17)
	_, _ = io.ReadFull(rand.NewChaCha8([32]byte{}), data)
	dir := t.TempDir()
	paths = []string{filepath.Join(dir, "disk.0.qcow2"), filepath.Join(dir, "empty"), filepath.Join(dir, "vars.fd")}
	must(t, os.WriteFile(paths[0], append(make([]byte, 8*chunkBytes), data...), 0o600), os.WriteFile(paths[1], nil, 0o600), os.WriteFile(paths[2], data[:999], 0o600))
	f, err := os.OpenFile(paths[0], os.O_WRONLY, 0)
	must(t, err)
	_, err = f.WriteAt(data, 6<<20)
	must(t, err, f.Truncate(9<<20), f.Close())
	return paths
}

// copier copies files into dir, and remembers its resume token as a destination does.
type copier struct {
	t          *testing.T
	paths      []string
	dir, token string
}

// copy makes one attempt, whose stream passes through change. It returns the stream's length.
func (c *copier) copy(mibps int, change func([]byte) []byte) (int, error) {
	s, err := (*Server).Describe(nil, c.paths)
	r := &receiver{files: s.Files, dir: c.dir, at: parsePosition(c.token), stored: func(token string, _ int64) error {
		c.token = token
		return nil
	}}
	var stream bytes.Buffer
	must(c.t, err, r.prepare())
	must(c.t, sendFiles(c.t.Context(), bufferConn{buffer: &stream}, c.paths, r.at, mibps))
	return stream.Len(), r.receive(bufferConn{buffer: bytes.NewBuffer(change(stream.Bytes()))})
}

func (c *copier) check() {
	c.t.Helper()
	for _, path := range c.paths {
		want, _ := os.ReadFile(path)
		if got, err := os.ReadFile(filepath.Join(c.dir, filepath.Base(path))); err != nil || !bytes.Equal(got, want) {
			c.t.Errorf("%s differs: %v", filepath.Base(path), err)
		}
	}
}

func unchanged(stream []byte) []byte { return stream }

func TestFilesAreSparseAndRateLimited(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := &copier{t: t, paths: testFiles(t), dir: t.TempDir()}
		// Old contents must not show through the holes.
		must(t, os.WriteFile(filepath.Join(c.dir, "disk.0.qcow2"), bytes.Repeat([]byte{1}, 10<<20), 0o600))
		start := time.Now()
		n, err := c.copy(1, unchanged)
		must(t, err)
		c.check()
		if stored := fsutil.Allocated(c.dir); n > 9*chunkBytes || stored > 10*chunkBytes {
			t.Errorf("sent %d bytes and stored %d, for %d bytes of data", n, stored, 6*chunkBytes)
		}
		if took, want := time.Since(start), time.Duration(n-2*chunkBytes)*time.Second>>20; took < want {
			t.Errorf("%d bytes at 1 MiB/s took %s", n, took)
		}
	})
}

func TestDamagedStreamsResume(t *testing.T) {
	paths := testFiles(t)
	total, err := (&copier{t: t, paths: paths, dir: t.TempDir()}).copy(0, unchanged)
	must(t, err)
	for _, at := range []int{0, 5, 7, 15, 19, total / 2, total - 500, total - 1} {
		for name, damage := range map[string]func([]byte) []byte{
			"cut":     func(s []byte) []byte { return s[:at] },
			"flipped": func(s []byte) []byte { s[at] ^= 1; return s },
		} {
			c := &copier{t: t, paths: paths, dir: t.TempDir()}
			if _, err := c.copy(0, damage); !errors.Is(err, migration.ErrTransfer) {
				t.Fatalf("stream %s at %d: %v", name, at, err)
			}
			n, err := c.copy(0, unchanged)
			if must(t, err); n > total-at+2*chunkBytes {
				t.Errorf("stream %s at %d of %d: %d bytes were sent again", name, at, total, n)
			}
			c.check()
		}
	}
}

func TestMissingFileRestartsTransfer(t *testing.T) {
	c := &copier{t: t, paths: testFiles(t), dir: t.TempDir()}
	_, _ = c.copy(0, func(s []byte) []byte { return s[:len(s)-1] })
	must(t, os.Remove(filepath.Join(c.dir, "disk.0.qcow2")))
	_, err := c.copy(0, unchanged)
	must(t, err)
	c.check()
}

func TestReceiverDistrustsTheSource(t *testing.T) {
	paths := testFiles(t)
	s, err := (*Server).Describe(nil, paths)
	must(t, err)
	var stream bytes.Buffer
	must(t, sendFiles(t.Context(), bufferConn{buffer: &stream}, paths, position{}, 0))
	r := &receiver{files: s.Files, dir: t.TempDir(), stored: func(string, int64) error { return nil }}
	r.files[0].LengthBytes = chunkBytes
	if err := r.receive(bufferConn{buffer: &stream}); !errors.Is(err, migration.ErrTransfer) {
		t.Errorf("data beyond the announced length: %v", err)
	}
	for _, name := range []string{"../disk.0.qcow2", "..", "/etc/passwd", ""} {
		if r.files[0].Name = name; r.prepare() == nil {
			t.Errorf("file name %q was accepted", name)
		}
	}
}

// The image library links the files that it imports.
func TestReceiverDoesNotWriteThroughLink(t *testing.T) {
	c := &copier{t: t, paths: testFiles(t), dir: t.TempDir()}
	linked := filepath.Join(t.TempDir(), "rootfs")
	must(t, os.WriteFile(linked, []byte("verified"), 0o600), os.Link(linked, filepath.Join(c.dir, "vars.fd")))
	_, err := c.copy(0, unchanged)
	got, readErr := os.ReadFile(linked)
	if must(t, err, readErr); string(got) != "verified" {
		t.Error("the linked file was overwritten")
	}
}
