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

	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/image/library"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/wait"
)

const mib = 1 << 20

// world is a host with a library, and a server of images.
type world struct {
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

func newWorld(t testing.TB) *world {
	t.Helper()
	dir, err := os.MkdirTemp("/tmp", "library")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	if err := os.Chmod(dir, 0o711); err != nil {
		t.Fatal(err)
	}
	w := &world{
		t: t, dir: filepath.Join(dir, "images"), server: newServer(t), log: &lockedBuffer{},
		now: time.Now(), totalMiB: 1 << 20, woken: map[string]int{}, wake: make(chan struct{}, 100),
	}
	w.config = library.Config{
		Dir: w.dir, GID: 200000, Tries: 3, Backoff: time.Millisecond, RetryFailed: time.Hour, MaxBytes: 8 * mib,
		Logger: slog.New(slog.NewJSONHandler(w.log, &slog.HandlerOptions{Level: slog.LevelDebug})),
		InUse: func(context.Context) ([]string, error) {
			w.mu.Lock()
			defer w.mu.Unlock()
			return w.inUse, nil
		},
		Wake: func(user string) {
			w.mu.Lock()
			w.woken[user]++
			w.mu.Unlock()
			w.wake <- struct{}{}
		},
		Now: func() time.Time { w.mu.Lock(); defer w.mu.Unlock(); return w.now },
	}
	w.open()
	t.Cleanup(func() {
		w.lib.Close()
		// Where a URL is, its signature is.
		if log := w.log.String(); strings.Contains(log, "secret") || strings.Contains(log, w.server.URL) {
			t.Errorf("the log tells URLs: %s", log)
		}
	})
	return w
}

// open is a start of the daemon.
func (w *world) open() {
	w.t.Helper()
	if w.lib != nil {
		w.lib.Close()
	}
	w.pool = storage.NewPool(w)
	w.config.Room = w.pool
	lib, err := library.New(w.config)
	if err != nil {
		w.t.Fatal(err)
	}
	w.lib = lib
}

func (w *world) Total(context.Context) (vm.Capacity, error) {
	return vm.Capacity{StorageMiB: w.totalMiB}, nil
}

func (w *world) pass(d time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.now = w.now.Add(d)
}

// image describes a disk of the path on the server with the digest of content.
func (w *world) image(ref, path string, content []byte) image.Spec {
	return image.Spec{Ref: ref, Architecture: "amd64", Boot: image.BootDisk, RootFS: w.source(path, content)}
}

func (w *world) source(path string, content []byte) *image.Source {
	return &image.Source{URL: w.server.URL + path + "?signature=secret", SHA256: digest(content)}
}

func digest(b []byte) string {
	sum := sha256.Sum256(b)
	return hex.EncodeToString(sum[:])
}

// ensure waits until there is an answer.
func (w *world) ensure(spec image.Spec, user string) (image.Files, error) {
	w.t.Helper()
	for {
		f, err := w.lib.Ensure(w.t.Context(), spec, user)
		if !errors.Is(err, image.ErrFetching) {
			if err != nil && (strings.Contains(err.Error(), "secret") || strings.Contains(err.Error(), "://") || strings.Contains(err.Error(), "/tmp")) {
				w.t.Errorf("the error tells too much: %v", err)
			}
			return f, err
		}
		wait.Receive(w.t, "the fetch of "+spec.Ref+" ends", w.wake)
	}
}

func (w *world) has(path string, content []byte) {
	w.t.Helper()
	got, err := os.ReadFile(path)
	if err != nil {
		w.t.Error(err)
	} else if !bytes.Equal(got, content) {
		w.t.Errorf("%s has %d bytes with the digest %s", filepath.Base(path), len(got), digest(got))
	}
}

// empty fails if anything stays in the folder of images, but for what is being removed, or holds room.
func (w *world) empty() {
	w.t.Helper()
	wait.Until(w.t, "the trash is empty", func() ([]string, bool) {
		trash, err := filepath.Glob(filepath.Join(w.dir, ".trash-*"))
		return trash, err == nil && len(trash) == 0
	})
	entries, err := os.ReadDir(w.dir)
	if err != nil || len(entries) > 0 || w.pool.Used() != 0 {
		w.t.Errorf("left behind: %v, %d bytes held, %v", entries, w.pool.Used(), err)
	}
}

// refused expects that the image is refused with an integrity error that tells why, and that nothing is left of it.
func (w *world) refused(spec image.Spec, because string) {
	w.t.Helper()
	_, err := w.ensure(spec, "vm")
	if !errors.Is(err, image.ErrIntegrity) || !strings.Contains(err.Error(), because) {
		w.t.Errorf("%s: %v", spec.Ref, err)
	}
	w.empty()
	if err := w.lib.Release(w.t.Context(), "vm"); err != nil {
		w.t.Error(err)
	}
}

// server serves files, badly when told to.
type server struct {
	*httptest.Server

	mu       sync.Mutex
	files    map[string][]byte
	requests []*http.Request
	// cut ends each answer after so many bytes; noRange ignores ranges; status answers all with it.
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

func (s *server) asked() []*http.Request {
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

func random(n int) []byte {
	b := make([]byte, n)
	r := rand.NewChaCha8([32]byte{1})
	io.ReadFull(r, b)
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

func TestImageIsFetchedOnceHoweverManyWait(t *testing.T) {
	w := newWorld(t)
	disk, kernel, initrd := random(3*mib), random(100), gzipped(t, random(50))
	w.server.files = map[string][]byte{"/disk": disk, "/kernel": kernel, "/initrd": initrd}
	spec := w.image("debian@1", "/disk", disk)
	spec.Boot, spec.Kernel, spec.Initrd = image.BootKernel, w.source("/kernel", kernel), w.source("/initrd", initrd)
	w.server.hold = make(chan struct{}) // Only users who ask during the fetch are woken.
	for i := range 20 {
		if _, err := w.lib.Ensure(t.Context(), spec, fmt.Sprint("vm-", i)); err != nil && !errors.Is(err, image.ErrFetching) {
			t.Fatal(err)
		}
	}
	close(w.server.hold)
	files, err := w.ensure(spec, "vm-0")
	if err != nil {
		t.Fatal(err)
	}
	if n := len(w.server.asked()); n != 3 {
		t.Errorf("the server was asked %d times", n)
	}
	if files.Format != image.Raw || files.VirtualBytes != 3*mib {
		t.Errorf("found %+v", files)
	}
	w.has(files.RootFS, disk)
	w.has(files.Kernel, kernel)
	w.has(files.Initrd, initrd)
	out, err := exec.CommandContext(t.Context(), "stat", "-c", "%a", files.RootFS, files.Kernel, filepath.Dir(files.RootFS)).Output()
	if err != nil || string(out) != "440\n440\n750\n" {
		t.Errorf("the files are %s %v", out, err)
	}
	entries, _ := os.ReadDir(filepath.Dir(files.RootFS))
	if len(entries) != 4 {
		t.Errorf("the folder has %v", entries)
	}
	for i := range 20 {
		for w.wokenOf(fmt.Sprint("vm-", i)) == 0 {
			wait.Receive(t, fmt.Sprintf("vm-%d is woken", i), w.wake)
		}
	}
	used := w.pool.Used()
	w.open()
	if again, err := w.lib.Ensure(t.Context(), spec, "vm-0"); err != nil || again != files {
		t.Errorf("after a restart: %+v, %v", again, err)
	}
	if w.pool.Used() != used || used < 3*mib {
		t.Errorf("%d bytes are held, and %d after a restart", used, w.pool.Used())
	}
}

func (w *world) wokenOf(user string) int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.woken[user]
}

func TestKernelsOfSnapshotsAreDecompressed(t *testing.T) {
	w := newWorld(t)
	disk, kernel, initrd := random(1000), random(2000), gzipped(t, random(500))
	w.server.files = map[string][]byte{"/d": disk, "/k": zstded(t, kernel), "/i": zstded(t, initrd)}
	spec := w.image("snapshot", "/d", disk)
	spec.Boot, spec.Kernel, spec.Initrd = image.BootKernel, w.source("/k", kernel), w.source("/i", initrd)
	files, err := w.ensure(spec, "vm")
	if err != nil {
		t.Fatal(err)
	}
	w.has(files.Kernel, kernel)
	w.has(files.Initrd, initrd)
}

func TestDownloadGoesOnWhereItWasCut(t *testing.T) {
	for _, noTag := range []bool{false, true} {
		w := newWorld(t)
		disk := random(2*mib + 77)
		w.server.files["/disk"] = disk
		w.server.cut, w.server.noTag = 500_000, noTag
		files, err := w.ensure(w.image("debian", "/disk", disk), "vm")
		if err != nil {
			t.Fatal(err)
		}
		w.has(files.RootFS, disk)
		if n := len(w.server.asked()); n != 5 {
			t.Errorf("the server was asked %d times", n)
		}
	}
}

func TestDownloadGoesOnAfterARestart(t *testing.T) {
	w := newWorld(t)
	disk := random(2 * mib)
	w.server.files["/disk"] = disk
	w.server.hold = make(chan struct{})
	spec := w.image("debian", "/disk", disk)
	if _, err := w.lib.Ensure(t.Context(), spec, "vm"); !errors.Is(err, image.ErrFetching) {
		t.Fatal(err)
	}
	w.untilProgress("debian", func(p progress) bool { return p.done == mib && p.total == 2*mib })
	w.open()
	if _, _, fetching := w.lib.Progress("debian"); fetching {
		t.Error("an image is fetched that nobody asked for")
	}
	close(w.server.hold)
	files, err := w.ensure(spec, "vm")
	if err != nil {
		t.Fatal(err)
	}
	w.has(files.RootFS, disk)
	asked := w.server.asked()
	if r := asked[len(asked)-1]; len(asked) != 2 || r.Header.Get("Range") != "bytes=1048576-" || r.Header.Get("If-Range") == "" {
		t.Errorf("%d requests, the last with %v", len(asked), r.Header)
	}
}

// untilProgress waits until ok accepts the download progress of the image.
func (w *world) untilProgress(ref string, ok func(progress) bool) {
	w.t.Helper()
	wait.Until(w.t, "the download of "+ref+" progresses", func() (p progress, _ bool) {
		p.done, p.total, p.fetching = w.lib.Progress(ref)
		return p, ok(p)
	})
}

type progress struct {
	done, total int64
	fetching    bool
}

// A loss of power may leave a beginning that has the length, and not the bytes.
func TestDamagedBeginningIsFetchedAgain(t *testing.T) {
	w := newWorld(t)
	disk := random(2 * mib)
	w.server.files["/disk"] = disk
	w.server.hold = make(chan struct{})
	spec := w.image("debian", "/disk", disk)
	if _, err := w.lib.Ensure(t.Context(), spec, "vm"); !errors.Is(err, image.ErrFetching) {
		t.Fatal(err)
	}
	w.untilProgress("debian", func(p progress) bool { return p.done == mib })
	w.lib.Close()
	parts, err := filepath.Glob(filepath.Join(w.dir, ".fetch-*", "rootfs.part"))
	if err != nil || len(parts) != 1 {
		t.Fatal(parts, err)
	}
	if err := os.WriteFile(parts[0], make([]byte, mib), 0o600); err != nil {
		t.Fatal(err)
	}
	w.open()
	close(w.server.hold)
	files, err := w.ensure(spec, "vm")
	if err != nil {
		t.Fatal(err)
	}
	w.has(files.RootFS, disk)
}

func TestFileThatChangesOnTheServerIsFetchedFromItsBeginning(t *testing.T) {
	w := newWorld(t)
	before, disk := random(mib), random(2*mib)
	w.server.files["/disk"] = before
	w.server.hold = make(chan struct{})
	if _, err := w.lib.Ensure(t.Context(), w.image("debian", "/disk", disk), "vm"); !errors.Is(err, image.ErrFetching) {
		t.Fatal(err)
	}
	w.untilProgress("debian", func(p progress) bool { return p.done > 0 })
	w.open()
	w.server.set(func() { w.server.files["/disk"] = disk })
	close(w.server.hold)
	files, err := w.ensure(w.image("debian", "/disk", disk), "vm")
	if err != nil {
		t.Fatal(err)
	}
	w.has(files.RootFS, disk)
}

func TestSilentServerIsGivenUp(t *testing.T) {
	w := newWorld(t)
	w.config.Stall = 100 * time.Millisecond
	w.open()
	disk := random(mib)
	w.server.files["/disk"] = disk
	w.server.hold = make(chan struct{})
	defer close(w.server.hold)
	_, err := w.ensure(w.image("debian", "/disk", disk), "vm")
	// On a machine that is busy the server may be late to answer at all.
	if !errors.Is(err, image.ErrUnavailable) || !strings.Contains(err.Error(), "stalls") && !strings.Contains(err.Error(), "in time") {
		t.Errorf("Ensure: %v", err)
	}
}

func TestImageThatTakesTooLongIsGivenUp(t *testing.T) {
	w := newWorld(t)
	w.config.Deadline, w.config.Parallel = 20*time.Millisecond, 1
	w.open()
	disk := random(mib)
	w.server.files["/disk"] = disk
	w.server.hold = make(chan struct{})
	defer close(w.server.hold)
	for _, ref := range []string{"a", "b"} { // one is fetched, and one waits for its turn
		if _, err := w.lib.Ensure(t.Context(), w.image(ref, "/disk", disk), ref); !errors.Is(err, image.ErrFetching) {
			t.Fatal(err)
		}
	}
	for _, ref := range []string{"a", "b"} {
		if _, err := w.ensure(w.image(ref, "/disk", disk), ref); !errors.Is(err, image.ErrUnavailable) || !strings.Contains(err.Error(), "longer than 20ms") {
			t.Errorf("%s: %v", ref, err)
		}
	}
}

func TestServersThatRefuse(t *testing.T) {
	for status, asked := range map[int]int{403: 1, 404: 1, 500: 3, 503: 3, 429: 3} {
		w := newWorld(t)
		w.server.status = status
		_, err := w.ensure(w.image("debian", "/disk", nil), "vm")
		if !errors.Is(err, image.ErrUnavailable) || !strings.Contains(err.Error(), strconv.Itoa(status)) || len(w.server.asked()) != asked {
			t.Errorf("%d: %v after %d requests", status, err, len(w.server.asked()))
		}
	}
	w := newWorld(t)
	spec := w.image("debian", "/disk", nil)
	w.server.Close()
	if _, err := w.ensure(spec, "vm"); !errors.Is(err, image.ErrUnavailable) || !strings.Contains(err.Error(), "refuses connections") {
		t.Errorf("a server that is gone: %v", err)
	}
}

func TestFailureIsRememberedUntilTheImageIsDescribedAnew(t *testing.T) {
	w := newWorld(t)
	disk := random(mib)
	w.server.files["/good"], w.server.files["/bad"] = disk, random(100)
	bad := w.image("debian", "/bad", disk)
	if _, err := w.ensure(bad, "vm"); !errors.Is(err, image.ErrIntegrity) {
		t.Fatal(err)
	}
	for range 5 {
		if _, err := w.lib.Ensure(t.Context(), bad, "vm"); !errors.Is(err, image.ErrIntegrity) {
			t.Fatal(err)
		}
	}
	if n := len(w.server.asked()); n != 1 {
		t.Errorf("a bad image was fetched %d times", n)
	}
	w.pass(2 * time.Hour)
	if _, err := w.lib.Ensure(t.Context(), bad, "vm"); !errors.Is(err, image.ErrFetching) {
		t.Errorf("after a while: %v", err)
	}
	if _, err := w.ensure(bad, "vm"); !errors.Is(err, image.ErrIntegrity) {
		t.Error(err)
	}
	if _, err := w.ensure(w.image("debian", "/good", disk), "vm"); err != nil {
		t.Errorf("from another URL: %v", err)
	}
}

func TestWrongDigestIsCorrectedUnderTheSameRef(t *testing.T) {
	w := newWorld(t)
	disk := random(mib)
	w.server.files["/disk"] = disk
	if _, err := w.ensure(w.image("debian", "/disk", []byte("typo")), "vm-1"); !errors.Is(err, image.ErrIntegrity) {
		t.Fatal(err)
	}
	if _, err := w.ensure(w.image("debian", "/disk", disk), "vm-2"); err != nil {
		t.Fatal(err)
	}
	if _, err := w.ensure(w.image("debian", "/disk", []byte("typo")), "vm-1"); !errors.Is(err, image.ErrConflict) {
		t.Errorf("the first description: %v", err)
	}
}

func TestSameRefWithOtherContentIsAConflict(t *testing.T) {
	w := newWorld(t)
	disk, other := random(mib), random(100)
	w.server.files = map[string][]byte{"/disk": disk, "/other": other}
	w.server.hold = make(chan struct{})
	if _, err := w.lib.Ensure(t.Context(), w.image("debian", "/disk", disk), "vm-1"); !errors.Is(err, image.ErrFetching) {
		t.Fatal(err)
	}
	if _, err := w.lib.Ensure(t.Context(), w.image("debian", "/other", other), "vm-2"); !errors.Is(err, image.ErrConflict) {
		t.Errorf("while it is fetched: %v", err)
	}
	close(w.server.hold)
	if _, err := w.ensure(w.image("debian", "/disk", disk), "vm-1"); err != nil {
		t.Fatal(err)
	}
	if err := w.lib.Check(w.image("debian", "/other", other)); !errors.Is(err, image.ErrConflict) {
		t.Errorf("Check: %v", err)
	}
	if err := w.lib.Sync(t.Context(), []image.Spec{w.image("debian", "/other", other)}); !errors.Is(err, image.ErrConflict) {
		t.Errorf("Sync: %v", err)
	}
	withKernel := w.image("debian", "/disk", disk)
	withKernel.Kernel = w.source("/other", other)
	if err := w.lib.Check(withKernel); !errors.Is(err, image.ErrConflict) {
		t.Errorf("with a kernel: %v", err)
	}
	w.open()
	if _, err := w.lib.Ensure(t.Context(), w.image("debian", "/other", other), "vm-2"); !errors.Is(err, image.ErrConflict) {
		t.Errorf("after a restart: %v", err)
	}
}

func TestLengthsThatLie(t *testing.T) {
	w := newWorld(t)
	disk := random(mib)
	w.server.files["/disk"] = disk
	w.server.set(func() { w.server.claim = 1000 })
	if _, err := w.ensure(w.image("more", "/disk", disk), "vm"); !errors.Is(err, image.ErrUnavailable) || !strings.Contains(err.Error(), "contradicts itself") {
		t.Errorf("a server that promises more: %v", err)
	}
	if n := len(w.server.asked()); n > 10 {
		t.Errorf("it was asked %d times", n)
	}
	w.lib.Release(t.Context(), "vm")
	w.empty()
	w.server.set(func() { w.server.claim = -1000 })
	w.refused(w.image("less", "/disk", disk), "SHA-256")
	w.server.set(func() { w.server.claim = 1 << 40 })
	w.refused(w.image("much-more", "/disk", disk), "more than the 8 MiB")
}

func TestFullHostTakesNoImage(t *testing.T) {
	w := newWorld(t)
	w.totalMiB = 4
	for name, b := range map[string][]byte{"plain": random(5 * mib), "zipped": zstded(t, append(random(3*mib), random(3*mib)...))} {
		w.server.set(func() { w.server.files["/disk"] = b })
		if _, err := w.ensure(w.image(name, "/disk", b), "vm"); !errors.Is(err, vm.ErrInsufficientCapacity) {
			t.Errorf("%s: %v", name, err)
		}
		w.empty()
		w.lib.Release(t.Context(), "vm")
	}
}

func TestImageThatNobodyNeedsAnyMoreIsNotFetched(t *testing.T) {
	w := newWorld(t)
	disk := random(mib)
	w.server.files["/disk"] = disk
	w.server.hold = make(chan struct{})
	defer close(w.server.hold)
	if _, err := w.lib.Ensure(t.Context(), w.image("debian", "/disk", disk), "vm"); !errors.Is(err, image.ErrFetching) {
		t.Fatal(err)
	}
	if err := w.lib.Release(t.Context(), "vm"); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the fetch is canceled and its files are removed", func() (string, bool) {
		_, _, fetching := w.lib.Progress("debian")
		entries, _ := os.ReadDir(w.dir)
		return fmt.Sprintf("fetching: %t, files: %v", fetching, entries), !fetching && len(entries) == 0
	})
	w.empty()
}

func TestRenewedURLIsUsedForTheRest(t *testing.T) {
	w := newWorld(t)
	disk := random(mib)
	w.server.files["/disk"] = disk
	w.server.status = 403
	spec := w.image("debian", "/disk", disk)
	if _, err := w.ensure(spec, "vm"); !errors.Is(err, image.ErrUnavailable) {
		t.Fatal(err)
	}
	w.server.set(func() { w.server.status = 0 })
	renewed := w.image("debian", "/disk", disk)
	renewed.RootFS.URL += "&expires=later"
	if _, err := w.ensure(renewed, "vm"); err != nil {
		t.Fatal(err)
	}
}

func TestUnusedImagesAreRemovedAfterADay(t *testing.T) {
	w := newWorld(t)
	for _, name := range []string{"a", "b", "c", "d", "e"} {
		disk := []byte(strings.Repeat(name, 1000))
		w.server.set(func() { w.server.files["/"+name] = disk })
		spec := w.image(name, "/"+name, disk)
		spec.CacheImage = name == "b"
		if name == "d" {
			if err := w.lib.Sync(t.Context(), []image.Spec{spec}); err != nil {
				t.Fatal(err)
			}
			w.untilProgress("d", func(p progress) bool { return !p.fetching })
			continue
		}
		if _, err := w.ensure(spec, "vm-"+name); err != nil {
			t.Fatal(err)
		}
	}
	for _, name := range []string{"a", "b", "e"} {
		if err := w.lib.Release(t.Context(), "vm-"+name); err != nil {
			t.Fatal(err)
		}
	}
	w.inUse = []string{"e"} // a VM that has not asked since the last start
	left := func() string {
		entries, err := os.ReadDir(w.dir)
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
			t.Errorf("there are %v", entries)
		}
		return names
	}
	prune := func(want string) {
		t.Helper()
		if err := w.lib.Prune(t.Context()); err != nil {
			t.Fatal(err)
		}
		if got := left(); got != want {
			t.Errorf("left are %s instead of %s", got, want)
		}
	}
	w.pass(23 * time.Hour)
	prune("abcde")
	w.pass(2 * time.Hour)
	prune("bcde")
	if err := w.lib.Sync(t.Context(), nil); err != nil {
		t.Fatal(err)
	}
	prune("bcde")
	w.pass(25 * time.Hour)
	prune("bce")
	w.open()
	w.inUse = []string{"c", "e"}
	prune("bce") // c's VM has not asked yet, but there is a record of it
	w.inUse = []string{"c"}
	prune("bc")
	if _, err := w.ensure(w.image("b", "/b", []byte(strings.Repeat("b", 1000))), "vm-b"); err != nil {
		t.Fatal(err)
	}
	w.lib.Release(t.Context(), "vm-b")
	w.pass(25 * time.Hour)
	prune("c")
}

func TestClosedLibraryTakesNothingUp(t *testing.T) {
	w := newWorld(t)
	w.lib.Close()
	if _, err := w.lib.Ensure(t.Context(), w.image("debian", "/disk", nil), "vm"); !errors.Is(err, image.ErrShuttingDown) {
		t.Errorf("Ensure: %v", err)
	}
}

func TestRedirectDoesNotTellTheSignature(t *testing.T) {
	w := newWorld(t)
	disk := random(1000)
	w.server.files["/disk"] = disk
	first := httptest.NewServer(http.RedirectHandler(w.server.URL+"/disk", http.StatusFound))
	defer first.Close()
	spec := w.image("debian", "/disk", disk)
	spec.RootFS.URL = first.URL + "/?signature=secret"
	if _, err := w.ensure(spec, "vm"); err != nil {
		t.Fatal(err)
	}
	if r := w.server.asked()[0]; r.Header.Get("Referer") != "" {
		t.Errorf("the next server is told %s", r.Header.Get("Referer"))
	}
}
