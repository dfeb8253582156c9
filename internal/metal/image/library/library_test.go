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
	"os/exec"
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
	"freehold.dev/freehold/internal/metal/vm"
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
	log    *lockedBuffer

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
		t: t, dir: filepath.Join(dir, "images"), server: newServer(t), log: &lockedBuffer{},
		now: time.Now(), totalMiB: 1 << 20, woken: map[string]int{}, wake: make(chan struct{}, 100),
	}
	fx.config = library.Config{
		Dir: fx.dir, GID: 200000, MaxAttempts: 3, Backoff: time.Millisecond, FailureBackoff: time.Hour, MaxBytes: 8 * mib,
		Logger: slog.New(slog.NewJSONHandler(fx.log, &slog.HandlerOptions{Level: slog.LevelDebug})),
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

type lockedBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (b *lockedBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.b.Write(p)
}

func (b *lockedBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.b.String()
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

func TestConcurrentUsersShareFetch(t *testing.T) {
	fx := newFixture(t)
	disk, kernel, initrd := random(3*mib), random(100), gzipped(t, random(50))
	fx.server.files = map[string][]byte{"/disk": disk, "/kernel": kernel, "/initrd": initrd}
	spec := fx.image("debian@1", "/disk", disk)
	spec.Boot, spec.Kernel, spec.Initrd = metalv1.BootKernel, fx.source("/kernel", kernel), fx.source("/initrd", initrd)
	fx.server.hold = make(chan struct{}) // Only users who ask during the fetch are woken.
	for i := range 20 {
		if _, err := fx.lib.Ensure(t.Context(), spec, fmt.Sprint("vm-", i)); err != nil && !errors.Is(err, image.ErrFetching) {
			t.Fatal(err)
		}
	}
	close(fx.server.hold)
	files, err := fx.ensure(spec, "vm-0")
	if err != nil {
		t.Fatal(err)
	}
	if n := len(fx.server.received()); n != 3 {
		t.Errorf("server received %d requests", n)
	}
	if files.Format != image.Raw || files.VirtualBytes != 3*mib {
		t.Errorf("found %+v", files)
	}
	fx.wantContent(files.RootFS, disk)
	fx.wantContent(files.Kernel, kernel)
	fx.wantContent(files.Initrd, initrd)
	out, err := exec.CommandContext(t.Context(), "stat", "-c", "%a", files.RootFS, files.Kernel, filepath.Dir(files.RootFS)).Output()
	if err != nil || string(out) != "440\n440\n750\n" {
		t.Errorf("the files are %s %v", out, err)
	}
	entries, _ := os.ReadDir(filepath.Dir(files.RootFS))
	if len(entries) != 4 {
		t.Errorf("directory has %v", entries)
	}
	for i := range 20 {
		for fx.wakeCount(fmt.Sprint("vm-", i)) == 0 {
			wait.Receive(t, fmt.Sprintf("vm-%d is woken", i), fx.wake)
		}
	}
	used := fx.pool.Used()
	fx.open()
	if again, err := fx.lib.Ensure(t.Context(), spec, "vm-0"); err != nil || again != files {
		t.Errorf("after a restart: %+v, %v", again, err)
	}
	if fx.pool.Used() != used || used < 3*mib {
		t.Errorf("%d bytes are reserved, and %d after a restart", used, fx.pool.Used())
	}
}

func (fx *fixture) wakeCount(user string) int {
	fx.mu.Lock()
	defer fx.mu.Unlock()
	return fx.woken[user]
}

func TestKernelIsDecompressed(t *testing.T) {
	fx := newFixture(t)
	disk, kernel, initrd := random(1000), random(2000), gzipped(t, random(500))
	fx.server.files = map[string][]byte{"/d": disk, "/k": zstded(t, kernel), "/i": zstded(t, initrd)}
	spec := fx.image("snapshot", "/d", disk)
	spec.Boot, spec.Kernel, spec.Initrd = metalv1.BootKernel, fx.source("/k", kernel), fx.source("/i", initrd)
	files, err := fx.ensure(spec, "vm")
	if err != nil {
		t.Fatal(err)
	}
	fx.wantContent(files.Kernel, kernel)
	fx.wantContent(files.Initrd, initrd)
}

func TestDownloadResumesAfterDisconnect(t *testing.T) {
	for _, noTag := range []bool{false, true} {
		fx := newFixture(t)
		disk := random(2*mib + 77)
		fx.server.files["/disk"] = disk
		fx.server.cut, fx.server.noTag = 500_000, noTag
		files, err := fx.ensure(fx.image("debian", "/disk", disk), "vm")
		if err != nil {
			t.Fatal(err)
		}
		fx.wantContent(files.RootFS, disk)
		if n := len(fx.server.received()); n != 5 {
			t.Errorf("server received %d requests", n)
		}
	}
}

func TestDownloadResumesAfterRestart(t *testing.T) {
	fx := newFixture(t)
	disk := random(2 * mib)
	fx.server.files["/disk"] = disk
	fx.server.hold = make(chan struct{})
	spec := fx.image("debian", "/disk", disk)
	if _, err := fx.lib.Ensure(t.Context(), spec, "vm"); !errors.Is(err, image.ErrFetching) {
		t.Fatal(err)
	}
	fx.untilDownloaded(mib)
	fx.open()
	if fx.lib.Fetching("debian") {
		t.Error("download resumed before the image was requested")
	}
	close(fx.server.hold)
	files, err := fx.ensure(spec, "vm")
	if err != nil {
		t.Fatal(err)
	}
	fx.wantContent(files.RootFS, disk)
	received := fx.server.received()
	if r := received[len(received)-1]; len(received) != 2 || r.Header.Get("Range") != "bytes=1048576-" || r.Header.Get("If-Range") == "" {
		t.Errorf("%d requests, the last with %v", len(received), r.Header)
	}
}

// untilDownloaded waits until the only partial download has at least n bytes.
func (fx *fixture) untilDownloaded(n int64) {
	fx.t.Helper()
	wait.Until(fx.t, "the download progresses", func() ([]string, bool) {
		parts, _ := filepath.Glob(filepath.Join(fx.dir, ".fetch-*", "rootfs.part"))
		if len(parts) != 1 {
			return parts, false
		}
		info, err := os.Stat(parts[0])
		return parts, err == nil && info.Size() >= n
	})
}

// After a power loss, a partial download can have the right length but the wrong contents.
func TestCorruptPartialDownload(t *testing.T) {
	fx := newFixture(t)
	disk := random(2 * mib)
	fx.server.files["/disk"] = disk
	fx.server.hold = make(chan struct{})
	spec := fx.image("debian", "/disk", disk)
	if _, err := fx.lib.Ensure(t.Context(), spec, "vm"); !errors.Is(err, image.ErrFetching) {
		t.Fatal(err)
	}
	fx.untilDownloaded(mib)
	fx.lib.Close()
	parts, err := filepath.Glob(filepath.Join(fx.dir, ".fetch-*", "rootfs.part"))
	if err != nil || len(parts) != 1 {
		t.Fatal(parts, err)
	}
	if err := os.WriteFile(parts[0], make([]byte, mib), 0o600); err != nil {
		t.Fatal(err)
	}
	fx.open()
	close(fx.server.hold)
	files, err := fx.ensure(spec, "vm")
	if err != nil {
		t.Fatal(err)
	}
	fx.wantContent(files.RootFS, disk)
}

func TestFileChangesDuringDownload(t *testing.T) {
	fx := newFixture(t)
	before, disk := random(mib), random(2*mib)
	fx.server.files["/disk"] = before
	fx.server.hold = make(chan struct{})
	if _, err := fx.lib.Ensure(t.Context(), fx.image("debian", "/disk", disk), "vm"); !errors.Is(err, image.ErrFetching) {
		t.Fatal(err)
	}
	fx.untilDownloaded(1)
	fx.open()
	fx.server.set(func() { fx.server.files["/disk"] = disk })
	close(fx.server.hold)
	files, err := fx.ensure(fx.image("debian", "/disk", disk), "vm")
	if err != nil {
		t.Fatal(err)
	}
	fx.wantContent(files.RootFS, disk)
}

func TestStallTimeout(t *testing.T) {
	fx := newFixture(t)
	fx.config.StallTimeout = 100 * time.Millisecond
	fx.open()
	disk := random(mib)
	fx.server.files["/disk"] = disk
	fx.server.hold = make(chan struct{})
	defer close(fx.server.hold)
	_, err := fx.ensure(fx.image("debian", "/disk", disk), "vm")
	// On a busy machine, the header timeout can fire first.
	if !errors.Is(err, image.ErrUnavailable) || !strings.Contains(err.Error(), "stalled") && !strings.Contains(err.Error(), "timed out") {
		t.Errorf("Ensure: %v", err)
	}
}

func TestFetchTimeout(t *testing.T) {
	fx := newFixture(t)
	fx.config.FetchTimeout, fx.config.Parallel = 20*time.Millisecond, 1
	fx.open()
	disk := random(mib)
	fx.server.files["/disk"] = disk
	fx.server.hold = make(chan struct{})
	defer close(fx.server.hold)
	for _, ref := range []string{"a", "b"} { // one downloads while the other is queued
		if _, err := fx.lib.Ensure(t.Context(), fx.image(ref, "/disk", disk), ref); !errors.Is(err, image.ErrFetching) {
			t.Fatal(err)
		}
	}
	for _, ref := range []string{"a", "b"} {
		if _, err := fx.ensure(fx.image(ref, "/disk", disk), ref); !errors.Is(err, image.ErrUnavailable) || !strings.Contains(err.Error(), "timed out after 20ms") {
			t.Errorf("%s: %v", ref, err)
		}
	}
}

func TestServerErrors(t *testing.T) {
	for status, received := range map[int]int{403: 1, 404: 1, 500: 3, 503: 3, 429: 3} {
		fx := newFixture(t)
		fx.server.status = status
		_, err := fx.ensure(fx.image("debian", "/disk", nil), "vm")
		if !errors.Is(err, image.ErrUnavailable) || !strings.Contains(err.Error(), strconv.Itoa(status)) || len(fx.server.received()) != received {
			t.Errorf("%d: %v after %d requests", status, err, len(fx.server.received()))
		}
	}
	fx := newFixture(t)
	spec := fx.image("debian", "/disk", nil)
	fx.server.Close()
	if _, err := fx.ensure(spec, "vm"); !errors.Is(err, image.ErrUnavailable) || !strings.Contains(err.Error(), "connection refused") {
		t.Errorf("closed server: %v", err)
	}
}

func TestFailureBackoff(t *testing.T) {
	fx := newFixture(t)
	disk := random(mib)
	fx.server.files["/good"], fx.server.files["/bad"] = disk, random(100)
	bad := fx.image("debian", "/bad", disk)
	if _, err := fx.ensure(bad, "vm"); !errors.Is(err, image.ErrIntegrity) {
		t.Fatal(err)
	}
	for range 5 {
		if _, err := fx.lib.Ensure(t.Context(), bad, "vm"); !errors.Is(err, image.ErrIntegrity) {
			t.Fatal(err)
		}
	}
	if n := len(fx.server.received()); n != 1 {
		t.Errorf("a bad image was fetched %d times", n)
	}
	fx.advance(2 * time.Hour)
	if _, err := fx.lib.Ensure(t.Context(), bad, "vm"); !errors.Is(err, image.ErrFetching) {
		t.Errorf("after the backoff: %v", err)
	}
	if _, err := fx.ensure(bad, "vm"); !errors.Is(err, image.ErrIntegrity) {
		t.Error(err)
	}
	if _, err := fx.ensure(fx.image("debian", "/good", disk), "vm"); err != nil {
		t.Errorf("from another URL: %v", err)
	}
}

func TestFailedRefCanBeReused(t *testing.T) {
	fx := newFixture(t)
	disk := random(mib)
	fx.server.files["/disk"] = disk
	if _, err := fx.ensure(fx.image("debian", "/disk", []byte("typo")), "vm-1"); !errors.Is(err, image.ErrIntegrity) {
		t.Fatal(err)
	}
	if _, err := fx.ensure(fx.image("debian", "/disk", disk), "vm-2"); err != nil {
		t.Fatal(err)
	}
	if _, err := fx.ensure(fx.image("debian", "/disk", []byte("typo")), "vm-1"); !errors.Is(err, image.ErrConflict) {
		t.Errorf("original spec: %v", err)
	}
}

func TestRefConflict(t *testing.T) {
	fx := newFixture(t)
	disk, other := random(mib), random(100)
	fx.server.files = map[string][]byte{"/disk": disk, "/other": other}
	fx.server.hold = make(chan struct{})
	if _, err := fx.lib.Ensure(t.Context(), fx.image("debian", "/disk", disk), "vm-1"); !errors.Is(err, image.ErrFetching) {
		t.Fatal(err)
	}
	if _, err := fx.lib.Ensure(t.Context(), fx.image("debian", "/other", other), "vm-2"); !errors.Is(err, image.ErrConflict) {
		t.Errorf("while it is fetched: %v", err)
	}
	close(fx.server.hold)
	if _, err := fx.ensure(fx.image("debian", "/disk", disk), "vm-1"); err != nil {
		t.Fatal(err)
	}
	if err := fx.lib.Check(fx.image("debian", "/other", other)); !errors.Is(err, image.ErrConflict) {
		t.Errorf("Check: %v", err)
	}
	if err := fx.lib.Sync(t.Context(), []metalv1.ImageSpec{fx.image("debian", "/other", other)}); !errors.Is(err, image.ErrConflict) {
		t.Errorf("Sync: %v", err)
	}
	withKernel := fx.image("debian", "/disk", disk)
	withKernel.Kernel = fx.source("/other", other)
	if err := fx.lib.Check(withKernel); !errors.Is(err, image.ErrConflict) {
		t.Errorf("with a kernel: %v", err)
	}
	fx.open()
	if _, err := fx.lib.Ensure(t.Context(), fx.image("debian", "/other", other), "vm-2"); !errors.Is(err, image.ErrConflict) {
		t.Errorf("after a restart: %v", err)
	}
}

func TestWrongContentLength(t *testing.T) {
	fx := newFixture(t)
	disk := random(mib)
	fx.server.files["/disk"] = disk
	fx.server.set(func() { fx.server.claim = 1000 })
	if _, err := fx.ensure(fx.image("more", "/disk", disk), "vm"); !errors.Is(err, image.ErrUnavailable) || !strings.Contains(err.Error(), "inconsistent range") {
		t.Errorf("overstated length: %v", err)
	}
	if n := len(fx.server.received()); n > 10 {
		t.Errorf("server received %d requests", n)
	}
	fx.lib.Release(t.Context(), "vm")
	fx.wantEmpty()
	fx.server.set(func() { fx.server.claim = -1000 })
	fx.wantRejected(fx.image("less", "/disk", disk), "SHA-256")
	fx.server.set(func() { fx.server.claim = 1 << 40 })
	fx.wantRejected(fx.image("much-more", "/disk", disk), "limit of 8 MiB")
}

func TestInsufficientCapacity(t *testing.T) {
	fx := newFixture(t)
	fx.totalMiB = 4
	for name, b := range map[string][]byte{"plain": random(5 * mib), "zipped": zstded(t, append(random(3*mib), random(3*mib)...))} {
		fx.server.set(func() { fx.server.files["/disk"] = b })
		if _, err := fx.ensure(fx.image(name, "/disk", b), "vm"); !errors.Is(err, vm.ErrInsufficientCapacity) {
			t.Errorf("%s: %v", name, err)
		}
		fx.wantEmpty()
		fx.lib.Release(t.Context(), "vm")
	}
}

func TestReleaseCancelsFetch(t *testing.T) {
	fx := newFixture(t)
	disk := random(mib)
	fx.server.files["/disk"] = disk
	fx.server.hold = make(chan struct{})
	defer close(fx.server.hold)
	if _, err := fx.lib.Ensure(t.Context(), fx.image("debian", "/disk", disk), "vm"); !errors.Is(err, image.ErrFetching) {
		t.Fatal(err)
	}
	if err := fx.lib.Release(t.Context(), "vm"); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the fetch is canceled and its files are removed", func() (string, bool) {
		fetching := fx.lib.Fetching("debian")
		entries, _ := os.ReadDir(fx.dir)
		return fmt.Sprintf("fetching: %t, files: %v", fetching, entries), !fetching && len(entries) == 0
	})
	fx.wantEmpty()
}

func TestDownloadUsesRenewedURL(t *testing.T) {
	fx := newFixture(t)
	disk := random(mib)
	fx.server.files["/disk"] = disk
	fx.server.status = 403
	spec := fx.image("debian", "/disk", disk)
	if _, err := fx.ensure(spec, "vm"); !errors.Is(err, image.ErrUnavailable) {
		t.Fatal(err)
	}
	fx.server.set(func() { fx.server.status = 0 })
	renewed := fx.image("debian", "/disk", disk)
	renewed.RootFS.URL += "&expires=later"
	if _, err := fx.ensure(renewed, "vm"); err != nil {
		t.Fatal(err)
	}
}

func TestPrune(t *testing.T) {
	fx := newFixture(t)
	for _, name := range []string{"a", "b", "c", "d", "e"} {
		disk := append(random(1000), name...)
		fx.server.set(func() { fx.server.files["/"+name] = disk })
		spec := fx.image(name, "/"+name, disk)
		spec.CacheImage = name == "b"
		if name == "d" {
			if err := fx.lib.Sync(t.Context(), []metalv1.ImageSpec{spec}); err != nil {
				t.Fatal(err)
			}
			wait.Until(t, "the prefetch finishes", func() (string, bool) { return name, !fx.lib.Fetching(name) })
			continue
		}
		if _, err := fx.ensure(spec, "vm-"+name); err != nil {
			t.Fatal(err)
		}
	}
	for _, name := range []string{"a", "b", "e"} {
		if err := fx.lib.Release(t.Context(), "vm-"+name); err != nil {
			t.Fatal(err)
		}
	}
	fx.inUse = []string{"e"} // a VM that has not pinned its image since the restart
	left := func() string {
		entries, err := os.ReadDir(fx.dir)
		if err != nil {
			t.Fatal(err)
		}
		names := ""
		for _, name := range []string{"a", "b", "c", "d", "e"} {
			for _, e := range entries {
				if e.Name() == digest([]byte(name)) {
					names += name
				}
			}
		}
		if len(names) != len(entries) {
			t.Errorf("directory has %v", entries)
		}
		return names
	}
	prune := func(want string) {
		t.Helper()
		if err := fx.lib.Prune(t.Context()); err != nil {
			t.Fatal(err)
		}
		if got := left(); got != want {
			t.Errorf("remaining images = %s, want %s", got, want)
		}
	}
	fx.advance(23 * time.Hour)
	prune("abcde")
	fx.advance(2 * time.Hour)
	prune("bcde")
	if err := fx.lib.Sync(t.Context(), nil); err != nil {
		t.Fatal(err)
	}
	prune("bcde")
	fx.advance(25 * time.Hour)
	prune("bce")
	fx.open()
	fx.inUse = []string{"c", "e"}
	prune("bce") // c is not pinned yet, but its VM has a record
	fx.inUse = []string{"c"}
	prune("bc")
	if _, err := fx.ensure(fx.image("b", "/b", append(random(1000), "b"...)), "vm-b"); err != nil {
		t.Fatal(err)
	}
	fx.lib.Release(t.Context(), "vm-b")
	fx.advance(25 * time.Hour)
	prune("c")
}

func TestEnsureAfterClose(t *testing.T) {
	fx := newFixture(t)
	fx.lib.Close()
	if _, err := fx.lib.Ensure(t.Context(), fx.image("debian", "/disk", nil), "vm"); !errors.Is(err, image.ErrShuttingDown) {
		t.Errorf("Ensure: %v", err)
	}
}

func TestRedirectOmitsReferer(t *testing.T) {
	fx := newFixture(t)
	disk := random(1000)
	fx.server.files["/disk"] = disk
	prefix := httptest.NewServer(http.RedirectHandler(fx.server.URL+"/disk", http.StatusFound))
	defer prefix.Close()
	spec := fx.image("debian", "/disk", disk)
	spec.RootFS.URL = prefix.URL + "/?signature=secret"
	if _, err := fx.ensure(spec, "vm"); err != nil {
		t.Fatal(err)
	}
	if r := fx.server.received()[0]; r.Header.Get("Referer") != "" {
		t.Errorf("redirect leaked Referer %s", r.Header.Get("Referer"))
	}
}
