package library_test

import (
	"bytes"
	"compress/gzip"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/image/library"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

const mib = 1 << 20

// fixture is a library and an image server.
type fixture struct {
	t      testing.TB
	dir    string
	lib    *library.Library
	config library.Config
	pool   *storage.Pool
	server *server
	log    *testkit.Buffer

	mu       sync.Mutex
	now      time.Time
	totalMiB int64
	inUse    []string
	woken    map[string]int
	wake     chan struct{}
}

func newFixture(t testing.TB) *fixture {
	t.Helper()
	dir, err := os.MkdirTemp("/tmp", "library")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	if err := os.Chmod(dir, 0o711); err != nil {
		t.Fatal(err)
	}
	fx := &fixture{
		t: t, dir: filepath.Join(dir, "images"), server: newServer(t), log: &testkit.Buffer{},
		now: time.Now(), totalMiB: 1 << 20, woken: map[string]int{}, wake: make(chan struct{}, 100),
	}
	fx.config = library.Config{
		Dir: fx.dir, GID: 200000, MaxAttempts: 3, Backoff: time.Millisecond, FailureBackoff: time.Hour, MaxBytes: 8 * mib,
		Logger:         slog.New(slog.NewJSONHandler(fx.log, &slog.HandlerOptions{Level: slog.LevelDebug})),
		LargestDiskMiB: largestDisk(0),
		InUse: func(context.Context) ([]string, error) {
			fx.mu.Lock()
			defer fx.mu.Unlock()
			return fx.inUse, nil
		},
		Wake: func(user string) {
			fx.mu.Lock()
			fx.woken[user]++
			fx.mu.Unlock()
			fx.wake <- struct{}{}
		},
		Now: func() time.Time { fx.mu.Lock(); defer fx.mu.Unlock(); return fx.now },
	}
	fx.open()
	t.Cleanup(func() {
		fx.lib.Close()
		// URLs contain signatures.
		if log := fx.log.String(); strings.Contains(log, "secret") || strings.Contains(log, fx.server.URL) {
			t.Errorf("log contains a URL: %s", log)
		}
	})
	return fx
}

// open simulates a daemon start.
func (fx *fixture) open() {
	fx.t.Helper()
	if fx.lib != nil {
		fx.lib.Close()
	}
	fx.pool = storage.NewPool(fx)
	fx.config.Pool = fx.pool
	lib, err := library.New(fx.config)
	if err != nil {
		fx.t.Fatal(err)
	}
	fx.lib = lib
}

func (fx *fixture) Total(context.Context) (metalv1.Capacity, error) {
	return metalv1.Capacity{StorageMiB: fx.totalMiB}, nil
}

func (fx *fixture) advance(d time.Duration) {
	fx.mu.Lock()
	defer fx.mu.Unlock()
	fx.now = fx.now.Add(d)
}

// image returns a spec for path on the server, with the digest of content.
func (fx *fixture) image(ref, path string, content []byte) metalv1.ImageSpec {
	return metalv1.ImageSpec{Ref: ref, Architecture: "amd64", Boot: metalv1.BootDisk, RootFS: fx.source(path, content)}
}

func (fx *fixture) source(path string, content []byte) *metalv1.ImageSource {
	return &metalv1.ImageSource{URL: fx.server.URL + path + "?signature=secret", SHA256: digest(content)}
}

func digest(b []byte) string {
	sum := sha256.Sum256(b)
	return hex.EncodeToString(sum[:])
}

// ensure calls Ensure until the fetch has finished.
func (fx *fixture) ensure(spec metalv1.ImageSpec, user string) (image.Files, error) {
	fx.t.Helper()
	for {
		f, err := fx.lib.Ensure(fx.t.Context(), spec, user)
		if !errors.Is(err, image.ErrFetching) {
			if err != nil && (strings.Contains(err.Error(), "secret") || strings.Contains(err.Error(), "://") || strings.Contains(err.Error(), "/tmp")) {
				fx.t.Errorf("error leaks a URL or path: %v", err)
			}
			return f, err
		}
		wait.Receive(fx.t, "the fetch of "+spec.Ref+" ends", fx.wake)
	}
}

func (fx *fixture) wantContent(path string, content []byte) {
	fx.t.Helper()
	got, err := os.ReadFile(path)
	if err != nil {
		fx.t.Error(err)
	} else if !bytes.Equal(got, content) {
		fx.t.Errorf("%s has %d bytes with the digest %s", filepath.Base(path), len(got), digest(got))
	}
}

// wantEmpty checks that no files or reservations remain.
func (fx *fixture) wantEmpty() {
	fx.t.Helper()
	wait.Until(fx.t, "the trash is empty", func() ([]string, bool) {
		trash, err := filepath.Glob(filepath.Join(fx.dir, ".trash-*"))
		return trash, err == nil && len(trash) == 0
	})
	entries, err := os.ReadDir(fx.dir)
	if err != nil || len(entries) > 0 || fx.pool.Used() != 0 {
		fx.t.Errorf("left behind: %v, %d bytes reserved, %v", entries, fx.pool.Used(), err)
	}
}

// wantRejected checks for an integrity error that contains because, and for complete cleanup.
func (fx *fixture) wantRejected(spec metalv1.ImageSpec, because string) {
	fx.t.Helper()
	_, err := fx.ensure(spec, "vm")
	if !errors.Is(err, image.ErrIntegrity) || !strings.Contains(err.Error(), because) {
		fx.t.Errorf("%s: %v", spec.Ref, err)
	}
	fx.wantEmpty()
	if err := fx.lib.Release(fx.t.Context(), "vm"); err != nil {
		fx.t.Error(err)
	}
}

// server is a file server with fault injection.
type server struct {
	*httptest.Server

	mu       sync.Mutex
	files    map[string][]byte
	requests []*http.Request
	// cut truncates each response, noRange ignores Range headers, and status overrides the status.
	cut     int
	noRange bool
	noTag   bool
	status  int
	claim   int
	hold    chan struct{}
}

func newServer(t testing.TB) *server {
	s := &server{files: map[string][]byte{}}
	s.Server = httptest.NewServer(s)
	t.Cleanup(s.Close)
	return s
}

func (s *server) set(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

func (s *server) received() []*http.Request {
	s.mu.Lock()
	defer s.mu.Unlock()
	return append([]*http.Request(nil), s.requests...)
}

func (s *server) ServeHTTP(rw http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	s.requests = append(s.requests, r)
	content, ok := s.files[r.URL.Path]
	cut, noRange, noTag, status, claim, hold := s.cut, s.noRange, s.noTag, s.status, s.claim, s.hold
	s.mu.Unlock()
	switch {
	case status != 0:
		http.Error(rw, "signature=secret", status)
		return
	case !ok:
		http.NotFound(rw, r)
		return
	}
	tag := `"` + digest(content)[:16] + `"`
	if !noTag {
		rw.Header().Set("ETag", tag)
	}
	from := 0
	if v, ok := strings.CutPrefix(r.Header.Get("Range"), "bytes="); ok && !noRange && (r.Header.Get("If-Range") == "" || r.Header.Get("If-Range") == tag) {
		from, _ = strconv.Atoi(strings.TrimSuffix(v, "-"))
		if from >= len(content) {
			rw.WriteHeader(http.StatusRequestedRangeNotSatisfiable)
			return
		}
		rw.Header().Set("Content-Range", fmt.Sprintf("bytes %d-%d/%d", from, len(content)-1, len(content)))
		rw.Header().Set("Content-Length", strconv.Itoa(len(content)-from))
		rw.WriteHeader(http.StatusPartialContent)
	} else {
		rw.Header().Set("Content-Length", strconv.Itoa(len(content)+claim))
	}
	content = content[from : len(content)+min(claim, 0)]
	if cut > 0 && cut < len(content) {
		content = content[:cut]
	}
	if hold != nil {
		half := len(content) / 2
		rw.Write(content[:half])
		rw.(http.Flusher).Flush()
		select {
		case <-hold:
		case <-r.Context().Done():
		}
		content = content[half:]
	}
	rw.Write(content)
}

// random returns random data that, unless it is short, starts with a boot sector.
func random(n int) []byte {
	b := make([]byte, n)
	r := rand.NewChaCha8([32]byte{1})
	io.ReadFull(r, b)
	if n >= 512 {
		copy(b[510:], "\x55\xaa")
	}
	return b
}

func gzipped(t testing.TB, plain []byte) []byte {
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	if _, err := w.Write(plain); err != nil {
		t.Fatal(err)
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

func zstded(t testing.TB, plain []byte) []byte {
	var b bytes.Buffer
	w, err := zstd.NewWriter(&b)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := w.Write(plain); err != nil {
		t.Fatal(err)
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

func largestDisk(sizeMiB int64) func(context.Context, string) (int64, error) {
	return func(context.Context, string) (int64, error) { return sizeMiB, nil }
}
