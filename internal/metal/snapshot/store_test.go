//go:build integration

package snapshot_test

import (
	"bytes"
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
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"

	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/outbound"
	"freehold.dev/freehold/internal/metal/snapshot"
	"freehold.dev/freehold/internal/metal/snapshot/s3"
	"freehold.dev/freehold/internal/metal/snapshot/s3/s3test"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/wait"
)

const (
	mib   = 1 << 20
	uid   = 200001
	gid   = 200000
	part  = snapshot.MinPartBytes
	parts = 5 // of the world's disk
)

// childBase makes this program a daemon that does nothing but snapshots, on the host in that folder.
const childBase = "FREEHOLD_TEST_SNAPSHOT_BASE"

func TestMain(m *testing.M) {
	if base := os.Getenv(childBase); base != "" {
		h := &host{base: base}
		if err := h.open(context.Background(), slog.New(slog.NewTextHandler(os.Stderr, nil))); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		h.run(context.Background())
		os.Exit(1)
	}
	os.Exit(m.Run())
}

// host is a daemon's part that snapshots need, on a folder: disks without machines, one image.
type host struct {
	base string

	db        store.Store
	pool      *storage.Pool
	disks     *storage.Disks
	snapshots *snapshot.Store
	lock      sync.Mutex

	mu       sync.Mutex
	now      time.Time
	totalMiB int64
	holders  map[string]bool
}

func (h *host) open(ctx context.Context, log *slog.Logger) (err error) {
	h.db, err = sqlite.Open(ctx, filepath.Join(h.base, "db"), sqlite.Options{Kinds: []store.Kind{vm.Records.Kind, snapshot.Records.Kind}})
	if err != nil {
		return err
	}
	h.mu.Lock()
	h.holders = map[string]bool{}
	if h.totalMiB == 0 {
		h.totalMiB = 1 << 20
	}
	if h.now.IsZero() {
		h.now = time.Now()
	}
	h.mu.Unlock()
	h.pool = storage.NewPool(h)
	h.disks, err = storage.New(ctx, storage.Config{BaseDir: h.base, GID: gid, Pool: h.pool, Hypervisor: h, Exclusive: h.exclusive, Logger: log})
	if err != nil {
		return err
	}
	h.snapshots, err = snapshot.New(ctx, snapshot.Config{
		Store: h.db, Dir: filepath.Join(h.base, "snapshots"), GID: gid, Disks: h.disks, Images: h, Room: h.pool, Exclusive: h.exclusive,
		Logger: log, Backoff: time.Millisecond, S3: s3.Client{Stall: 30 * time.Second},
		Now: func() time.Time { h.mu.Lock(); defer h.mu.Unlock(); return h.now },
	})
	return err
}

func (h *host) run(ctx context.Context) error {
	m := reconcile.New(h.db, slog.New(slog.DiscardHandler), nil)
	if err := m.Add(h.snapshots.Controller()); err != nil {
		return err
	}
	return m.Run(ctx)
}

func (h *host) exclusive(ctx context.Context, _ string, f func(context.Context) error) error {
	h.lock.Lock()
	defer h.lock.Unlock()
	return f(ctx)
}

func (h *host) Total(context.Context) (vm.Capacity, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return vm.Capacity{StorageMiB: h.totalMiB}, nil
}

func (h *host) Probe(context.Context, string) (vm.Instance, error) {
	return vm.Instance{State: vm.Absent}, nil
}

func (h *host) SwitchOverlay(context.Context, string, string) error {
	return errors.New("there are no machines")
}

func (h *host) Flatten(context.Context, string, string, string) (bool, error) {
	return false, errors.New("there are no machines")
}

func (h *host) image() image.Files {
	folder := filepath.Join(h.base, "images", strings.Repeat("ab", 32))
	return image.Files{
		RootFS: filepath.Join(folder, "rootfs"), Format: image.Raw, VirtualBytes: 22 * mib,
		Kernel: filepath.Join(folder, "kernel"), Initrd: filepath.Join(folder, "initrd"),
	}
}

// Ensure and Release make it the images.
func (h *host) Ensure(_ context.Context, _ image.Spec, user string) (image.Files, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.holders[user] = true
	return h.image(), nil
}

func (h *host) Release(_ context.Context, user string) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.holders, user)
	return nil
}

func (h *host) held() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return len(h.holders)
}

// world is a host with one VM "a" that has a disk, and an S3 server behind a proxy.
type world struct {
	*host
	t      testing.TB
	s3     *s3test.Server
	proxy  *proxy
	log    *bytes.Buffer
	stop   func()
	before []byte // the disk, raw
}

func newWorld(t testing.TB) *world {
	t.Helper()
	if os.Getuid() != 0 {
		t.Fatal("disks belong to their machines' users: these tests need root, as the host daemon does")
	}
	base, err := os.MkdirTemp("/tmp", "snap")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(base) })
	w := &world{host: &host{base: base}, t: t, s3: s3test.New(t), log: &bytes.Buffer{}}
	w.proxy = newProxy(t, w.s3.URL)
	disk := make([]byte, 22*mib)
	if _, err := io.ReadFull(rand.NewChaCha8([32]byte{7}), disk); err != nil {
		t.Fatal(err)
	}
	files := w.image()
	if err := errors.Join(os.Chmod(base, 0o711), os.MkdirAll(filepath.Dir(files.RootFS), 0o755), os.WriteFile(files.RootFS, disk, 0o644),
		os.WriteFile(files.Kernel, []byte("a kernel"), 0o644), os.WriteFile(files.Initrd, []byte("an initrd"), 0o644)); err != nil {
		t.Fatal(err)
	}
	w.start()
	t.Cleanup(func() {
		w.end()
		if strings.Contains(w.log.String(), "X-Amz") || strings.Contains(w.log.String(), "http") {
			t.Errorf("the log tells URLs: %s", w.log)
		}
	})
	err = w.db.Update(t.Context(), func(tx store.Tx) error {
		r := &vm.Record{Metadata: store.Metadata{Name: "a"}}
		r.Spec.Image = image.Spec{Ref: "debian", Boot: image.BootKernel}
		return vm.Records.Create(tx, r)
	})
	if err != nil {
		t.Fatal(err)
	}
	d, err := w.disks.Ensure(t.Context(), "a", uid, files, 30*mib)
	if err != nil {
		t.Fatal(err)
	}
	w.write(d.Path, 1)
	w.before = disk
	copy(w.before, bytes.Repeat([]byte{1}, mib))
	w.before = append(w.before, make([]byte, 8*mib)...)
	return w
}

// start is a start of the daemon, and end its end; launch starts its reconciler.
func (w *world) start() {
	w.t.Helper()
	if err := w.open(w.t.Context(), slog.New(slog.NewTextHandler(w.log, nil))); err != nil {
		w.t.Fatal(err)
	}
	w.stop = func() {}
}

func (w *world) launch() {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		if err := w.run(ctx); err != nil {
			w.t.Error(err)
		}
	}()
	w.stop = func() { cancel(); <-done }
}

func (w *world) end() {
	if w.db == nil {
		return
	}
	w.stop()
	w.db.Close()
	w.db = nil
}

func (w *world) write(path string, pattern int) {
	w.t.Helper()
	cmd := exec.CommandContext(w.t.Context(), "qemu-io", "-f", "qcow2", "-c", fmt.Sprintf("write -q -P %d 0 1M", pattern), path)
	if out, err := cmd.CombinedOutput(); err != nil || len(out) > 0 {
		w.t.Fatalf("%v %s", err, out)
	}
}

func (w *world) create() snapshot.Snapshot {
	w.t.Helper()
	s, err := w.snapshots.Create(w.t.Context(), "a", false)
	if err != nil {
		w.t.Fatal(err)
	}
	return s
}

// wait waits until the snapshot is as it should be.
func (w *world) wait(id string, cond func(snapshot.Snapshot) bool) snapshot.Snapshot {
	w.t.Helper()
	return wait.Until(w.t, "snapshot "+id+" reaches the expected state", func() (snapshot.Snapshot, bool) {
		s, err := w.snapshots.Get(w.t.Context(), id)
		if err != nil {
			w.t.Fatal(err)
		}
		return s, cond(s)
	})
}

func staged(s snapshot.Snapshot) bool {
	for _, a := range s.Artifacts {
		if a.SHA256 == "" {
			return false
		}
	}
	return true
}

func over(s snapshot.Snapshot) bool {
	return s.Status == snapshot.Completed || s.Status == snapshot.Failed
}

// begin begins uploads of all artifacts, through the proxy.
func (w *world) begin() snapshot.Upload {
	var u snapshot.Upload
	for _, name := range []string{"rootfs", "kernel", "initrd"} {
		a := w.s3.Begin(name, w.proxy.URL, part, parts, time.Hour)
		a.Name = name
		u.Artifacts = append(u.Artifacts, a)
	}
	return u
}

func (w *world) upload(id string, u snapshot.Upload) {
	w.t.Helper()
	s, err := w.snapshots.Upload(w.t.Context(), id, u)
	if err != nil || s.Status != snapshot.Uploading && s.Status != snapshot.Completed {
		w.t.Fatalf("%+v, %v", s, err)
	}
}

// verify looks at what has arrived.
func (w *world) verify(s snapshot.Snapshot) {
	w.t.Helper()
	if s.Status != snapshot.Completed || s.Error != nil {
		w.t.Fatalf("the snapshot is %s: %+v", s.Status, s.Error)
	}
	for _, a := range s.Artifacts {
		object := w.s3.Object(a.Name)
		z, err := zstd.NewReader(bytes.NewReader(object))
		if err != nil {
			w.t.Fatal(err)
		}
		plain, err := io.ReadAll(z)
		z.Close()
		if err != nil {
			w.t.Fatal(err)
		}
		sum := sha256.Sum256(plain)
		if hex.EncodeToString(sum[:]) != a.SHA256 || int64(len(plain)) != a.SizeBytes || int64(len(object)) != a.StoredSizeBytes || a.Progress != 1 {
			w.t.Errorf("arrived is %s of %d bytes in %d, and told is %+v", hex.EncodeToString(sum[:]), len(plain), len(object), a)
		}
		switch a.Name {
		case "kernel":
			if string(plain) != "a kernel" || len(a.Parts) != 1 {
				w.t.Errorf("the kernel is %q in parts %+v", plain, a.Parts)
			}
		case "rootfs":
			if len(a.Parts) != parts {
				w.t.Errorf("it came in parts %+v", a.Parts)
			}
			w.compare(plain)
		}
	}
}

func (w *world) compare(disk []byte) {
	w.t.Helper()
	dir := w.t.TempDir()
	got, want := filepath.Join(dir, "got"), filepath.Join(dir, "want")
	if err := errors.Join(os.WriteFile(got, disk, 0o600), os.WriteFile(want, w.before, 0o600)); err != nil {
		w.t.Fatal(err)
	}
	for _, args := range [][]string{{"check", "-q", got}, {"compare", "-q", "-f", "qcow2", "-F", "raw", got, want}} {
		if out, err := exec.CommandContext(w.t.Context(), "qemu-img", args...).CombinedOutput(); err != nil {
			w.t.Errorf("qemu-img %v: %v %s", args, err, out)
		}
	}
}

// proxy is between the daemon and the S3 server, and does with requests what it is told.
type proxy struct {
	*httptest.Server

	mu  sync.Mutex
	put map[string]int // how often each part of the rootfs was sent
	// meddle answers a request itself, if it says so; after is called when one was answered by the server.
	meddle func(http.ResponseWriter, *http.Request) bool
	after  func(*http.Request)
	answer func(*http.Response) error
}

func newProxy(t testing.TB, to string) *proxy {
	target, err := url.Parse(to)
	if err != nil {
		t.Fatal(err)
	}
	p := &proxy{put: map[string]int{}}
	forward := &httputil.ReverseProxy{
		Rewrite:   func(r *httputil.ProxyRequest) { r.SetURL(target) },
		Transport: outbound.Transport(3 * time.Minute), // which hears a server that refuses what it has not read
		ErrorLog:  slog.NewLogLogger(slog.DiscardHandler, slog.LevelError),
		ModifyResponse: func(r *http.Response) error {
			p.mu.Lock()
			defer p.mu.Unlock()
			if p.answer != nil {
				return p.answer(r)
			}
			return nil
		},
	}
	p.Server = httptest.NewServer(http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		p.mu.Lock()
		if number := r.URL.Query().Get("partNumber"); r.Method == http.MethodPut && strings.HasSuffix(r.URL.Path, "/rootfs") {
			p.put[number]++
		}
		meddle, after := p.meddle, p.after
		p.mu.Unlock()
		if meddle != nil && meddle(rw, r) {
			return
		}
		forward.ServeHTTP(rw, r)
		if after != nil {
			after(r)
		}
	}))
	t.Cleanup(p.Close)
	return p
}

func (p *proxy) set(f func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	f()
}

func (p *proxy) sent(number int) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.put[strconv.Itoa(number)]
}

func TestSnapshotIsThePointInTimeWhenItWasAsked(t *testing.T) {
	w := newWorld(t)
	s := w.create()
	if s.Status != snapshot.Staged || s.VM != "a" || len(s.Artifacts) != 3 || !s.ExpiresAt.Equal(w.now.UTC().Add(48*time.Hour)) {
		t.Errorf("taken is %+v", s)
	}
	// What the guest does from now on is not in it, not even if there is no VM any more.
	d, err := w.disks.Lookup(t.Context(), "a")
	if err != nil {
		t.Fatal(err)
	}
	w.write(d.Path, 2)
	if err := w.disks.Remove(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	w.launch()
	w.upload(s.ID, w.begin())
	w.verify(w.wait(s.ID, over))
	entries, err := os.ReadDir(filepath.Join(w.base, "snapshots", s.ID))
	if err != nil || len(entries) != 3 {
		t.Errorf("the folder has %v, %v", entries, err)
	}
	if w.held() != 0 {
		t.Errorf("images are held by %v", w.holders)
	}
	if used := w.pool.Used(); used < 21*mib || used > 25*mib {
		t.Errorf("%d bytes are held", used)
	}
	if err := w.snapshots.Delete(t.Context(), s.ID); err != nil {
		t.Fatal(err)
	}
	w.gone(s.ID)
}

// gone waits until nothing is left of a snapshot.
func (w *world) gone(id string) {
	w.t.Helper()
	if _, err := w.snapshots.Get(w.t.Context(), id); !errors.Is(err, snapshot.ErrNotFound) {
		w.t.Errorf("a deleted snapshot: %v", err)
	}
	wait.Until(w.t, "no snapshot records remain", func() (int, bool) {
		n := 0
		err := w.db.View(w.t.Context(), func(r store.Reader) error {
			l, err := r.List(store.Query{Kind: snapshot.Records.Kind.Name})
			n = len(l.Objects)
			return err
		})
		if err != nil {
			w.t.Fatal(err)
		}
		return n, n == 0
	})
	entries, err := os.ReadDir(filepath.Join(w.base, "snapshots"))
	if err != nil || len(entries) != 0 || w.held() != 0 || w.pool.Held("snapshot/"+id) != 0 {
		w.t.Errorf("left: %v, %d holders, %d bytes, %v", entries, w.held(), w.pool.Held("snapshot/"+id), err)
	}
}

func TestWhatCannotBeTaken(t *testing.T) {
	w := newWorld(t)
	if _, err := w.snapshots.Create(t.Context(), "b", false); !errors.Is(err, vm.ErrNotFound) {
		t.Errorf("of no VM: %v", err)
	}
	if _, err := w.snapshots.Create(t.Context(), "a", true); !errors.Is(err, snapshot.ErrNotImplemented) {
		t.Errorf("with memory: %v", err)
	}
	w.totalMiB = 60
	if _, err := w.snapshots.Create(t.Context(), "a", false); !errors.Is(err, vm.ErrInsufficientCapacity) {
		t.Errorf("without room: %v", err)
	}
	if err := w.disks.Remove(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	if _, err := w.snapshots.Create(t.Context(), "a", false); !errors.Is(err, vm.ErrConflict) {
		t.Errorf("without a disk: %v", err)
	}
	w.gone("none")
	if err := w.snapshots.Delete(t.Context(), "none"); !errors.Is(err, snapshot.ErrNotFound) {
		t.Errorf("Delete: %v", err)
	}
	if _, err := w.snapshots.Upload(t.Context(), "none", w.begin()); !errors.Is(err, snapshot.ErrNotFound) {
		t.Errorf("Upload: %v", err)
	}
}

func TestUploadsThatContradictThemselves(t *testing.T) {
	w := newWorld(t)
	w.launch()
	s := w.create()
	w.wait(s.ID, staged)
	for name, change := range map[string]func(*snapshot.Upload){
		"no artifacts":     func(u *snapshot.Upload) { u.Artifacts = nil },
		"one too few":      func(u *snapshot.Upload) { u.Artifacts = u.Artifacts[:2] },
		"one twice":        func(u *snapshot.Upload) { u.Artifacts[1] = u.Artifacts[0] },
		"an unknown one":   func(u *snapshot.Upload) { u.Artifacts[1].Name = "memory" },
		"no upload id":     func(u *snapshot.Upload) { u.Artifacts[0].UploadID = "" },
		"small parts":      func(u *snapshot.Upload) { u.Artifacts[0].PartSizeBytes = 1 << 20 },
		"huge parts":       func(u *snapshot.Upload) { u.Artifacts[0].PartSizeBytes = 6 << 30 },
		"no parts":         func(u *snapshot.Upload) { u.Artifacts[0].Parts = nil },
		"too few parts":    func(u *snapshot.Upload) { u.Artifacts[0].Parts = u.Artifacts[0].Parts[:parts-1] },
		"parts from zero":  func(u *snapshot.Upload) { u.Artifacts[0].Parts[0].Number = 0 },
		"parts in a mess":  func(u *snapshot.Upload) { u.Artifacts[0].Parts[2].Number = 2 },
		"a file":           func(u *snapshot.Upload) { u.Artifacts[0].Parts[1].URL = "file:///etc/shadow" },
		"no completion":    func(u *snapshot.Upload) { u.Artifacts[0].CompleteURL = "" },
		"a relative place": func(u *snapshot.Upload) { u.Artifacts[0].CompleteURL = "/x?secret" },
	} {
		u := w.begin()
		change(&u)
		if _, err := w.snapshots.Upload(t.Context(), s.ID, u); !errors.Is(err, snapshot.ErrInvalidUpload) || strings.Contains(err.Error(), "secret") {
			t.Errorf("%s: %v", name, err)
		}
	}
	if got := w.wait(s.ID, staged); got.Status != snapshot.Staged {
		t.Errorf("after all that it is %s", got.Status)
	}
}

func TestUploadGoesOnAfterKills(t *testing.T) {
	w := newWorld(t)
	s := w.create()
	w.upload(s.ID, w.begin())
	const kills = 6
	for i := 0; i < kills; i++ {
		w.end()
		// The daemon is killed while it sends, or when the server has answered and it may or may not know.
		request, answered := 1+rand.IntN(3), rand.IntN(2) == 0
		cmd := exec.CommandContext(t.Context(), os.Args[0])
		cmd.Env = append(os.Environ(), childBase+"="+w.base)
		var out bytes.Buffer
		cmd.Stderr = &out
		killed := make(chan struct{})
		var once sync.Once
		seen := 0
		strike := func() { once.Do(func() { close(killed); cmd.Process.Kill() }) }
		w.proxy.set(func() {
			w.proxy.meddle = func(_ http.ResponseWriter, r *http.Request) bool {
				if r.Method != http.MethodPut {
					return false
				}
				w.proxy.mu.Lock()
				seen++
				now := seen == request
				w.proxy.mu.Unlock()
				if now && !answered {
					strike()
				}
				return false
			}
			w.proxy.after = func(r *http.Request) {
				if r.Method != http.MethodPut {
					return
				}
				w.proxy.mu.Lock()
				now := seen == request
				w.proxy.mu.Unlock()
				if now && answered {
					strike()
				}
			}
		})
		completed := w.completed(strike)
		w.proxy.set(func() {
			if err := cmd.Start(); err != nil {
				t.Fatal(err)
			}
		})
		ended := make(chan error, 1)
		go func() { ended <- cmd.Wait() }()
		err := wait.Receive(t, fmt.Sprintf("round %d: the daemon uploads and is killed", i), ended)
		select {
		case <-killed:
		default:
			t.Fatalf("the daemon ended by itself: %v %s", err, &out)
		}
		select {
		case <-completed:
			i = kills // nothing is left to be sent
		default:
		}
		w.proxy.set(func() { w.proxy.meddle, w.proxy.after = nil, nil })
		w.start()
		got := w.wait(s.ID, func(snapshot.Snapshot) bool { return true })
		for _, p := range got.Artifacts[0].Parts {
			// What is recorded is not sent again.
			w.proxy.set(func() { w.proxy.put[strconv.Itoa(p.Number)] = -1000 })
		}
	}
	w.launch()
	got := w.wait(s.ID, over)
	for n := 1; n <= parts; n++ {
		if sent := w.proxy.sent(n); sent < 0 && sent != -1000 {
			t.Errorf("part %d was sent %d times more after it was recorded", n, sent+1000)
		}
	}
	if got.Status == snapshot.Failed && strings.Contains(got.Error.Message, "begin another") {
		// It was killed between the answer to a completion and its record.
		u := w.begin()
		w.upload(s.ID, u)
		got = w.wait(s.ID, over)
	}
	w.verify(got)
}

// completed closes the returned channel and calls then once the last object is complete, which may
// be before the last kill.
func (w *world) completed(then func()) <-chan struct{} {
	done := make(chan struct{})
	w.proxy.set(func() {
		w.proxy.answer = func(r *http.Response) error {
			if r.Request.Method == http.MethodPost && strings.HasSuffix(r.Request.URL.Path, "/initrd") && r.StatusCode == http.StatusOK {
				select {
				case <-done:
				default:
					close(done)
					then()
				}
			}
			return nil
		}
	})
	return done
}

func TestPartIsSentThreeTimesAtMost(t *testing.T) {
	w := newWorld(t)
	s := w.create()
	fails := map[int]int{2: 2, 4: 3}
	w.proxy.set(func() {
		w.proxy.meddle = func(rw http.ResponseWriter, r *http.Request) bool {
			n, _ := strconv.Atoi(r.URL.Query().Get("partNumber"))
			attempt := w.proxy.sent(n)
			if !strings.HasSuffix(r.URL.Path, "/rootfs") || fails[n] == 0 || attempt > fails[n] {
				return false
			}
			if attempt == fails[n]-1 { // Drop the connection without a response.
				io.CopyN(io.Discard, r.Body, mib)
				panic(http.ErrAbortHandler)
			}
			io.Copy(io.Discard, r.Body)
			http.Error(rw, "X-Amz-Signature=secret", http.StatusInternalServerError)
			return true
		}
	})
	w.launch()
	u := w.begin()
	w.upload(s.ID, u)
	got := w.wait(s.ID, over)
	if got.Status != snapshot.Failed || got.Error == nil || got.Error.Code != vm.CodeUnavailable || !strings.Contains(got.Error.Message, "part 4 of rootfs") ||
		strings.Contains(got.Error.Message, "secret") || len(got.Artifacts[0].Parts) != 3 {
		t.Fatalf("the snapshot is %+v: %+v", got, got.Error)
	}
	if w.proxy.sent(2) != 3 || w.proxy.sent(4) != 3 || w.proxy.sent(5) != 0 {
		t.Errorf("parts were sent %v", w.proxy.put)
	}
	w.upload(s.ID, u)
	w.verify(w.wait(s.ID, over))
	if w.proxy.sent(1) != 1 || w.proxy.sent(3) != 1 {
		t.Errorf("parts were sent %v", w.proxy.put)
	}
	w.upload(s.ID, u) // once more changes nothing
	w.verify(w.wait(s.ID, over))
	if w.proxy.sent(1) != 1 {
		t.Error("a completed upload began anew")
	}
}

func TestExpiredURLsAreToldAndFreshOnesGoOn(t *testing.T) {
	w := newWorld(t)
	s := w.create()
	u := w.begin()
	rootfs := u.Artifacts[0]
	old := w.s3.Expired("rootfs", rootfs.UploadID, part, parts)
	expired := rootfs
	expired.Parts = append(append([]snapshot.PartTarget(nil), rootfs.Parts[:2]...), old.Parts[2:]...)
	u.Artifacts[0] = expired
	w.launch()
	w.upload(s.ID, u)
	got := w.wait(s.ID, over)
	if got.Status != snapshot.Failed || got.Error.Code != vm.CodeInvalid || !strings.Contains(got.Error.Message, "part 3 of rootfs was refused: the server answered 403") ||
		!strings.Contains(got.Error.Message, "fresh URLs") || len(got.Artifacts[0].Parts) != 2 {
		t.Fatalf("the snapshot is %+v: %+v", got, got.Error)
	}
	u.Artifacts[0] = rootfs
	w.upload(s.ID, u)
	w.verify(w.wait(s.ID, over))
	if w.proxy.sent(1) != 1 || w.proxy.sent(2) != 1 {
		t.Errorf("parts were sent %v", w.proxy.put)
	}
}

func TestUploadIDThatTheServerDoesNotKnow(t *testing.T) {
	w := newWorld(t)
	s := w.create()
	u := w.begin()
	w.s3.Abort("rootfs", u.Artifacts[0].UploadID)
	w.launch()
	w.upload(s.ID, u)
	if got := w.wait(s.ID, over); got.Status != snapshot.Failed || !strings.Contains(got.Error.Message, "does not know the upload") {
		t.Fatalf("the snapshot is %+v: %+v", got, got.Error)
	}
	fresh := w.begin()
	w.upload(s.ID, fresh)
	w.verify(w.wait(s.ID, over))
}

func TestWrongEntityTagsAreMadeUpFor(t *testing.T) {
	w := newWorld(t)
	s := w.create()
	lies := 1
	w.proxy.set(func() {
		w.proxy.answer = func(r *http.Response) error {
			if r.Request.URL.Query().Get("partNumber") == "2" && lies > 0 {
				lies--
				r.Header.Set("ETag", `"00000000000000000000000000000000"`)
			}
			return nil
		}
	})
	w.launch()
	w.upload(s.ID, w.begin())
	w.verify(w.wait(s.ID, over))

	s = w.create()
	w.proxy.set(func() { lies = 1000 })
	u := w.begin()
	w.upload(s.ID, u)
	if got := w.wait(s.ID, over); got.Status != snapshot.Failed || !strings.Contains(got.Error.Message, "InvalidPart") {
		t.Fatalf("the snapshot is %+v: %+v", got, got.Error)
	}
}

// The answer to the completion is lost: the server does not know the upload when it is asked again.
func TestLostAnswerToTheCompletion(t *testing.T) {
	w := newWorld(t)
	s := w.create()
	w.proxy.set(func() {
		lost := map[string]bool{}
		w.proxy.answer = func(r *http.Response) error {
			if r.Request.Method == http.MethodPost && r.StatusCode == http.StatusOK && !lost[r.Request.URL.Path] {
				lost[r.Request.URL.Path] = true
				return errors.New("lost")
			}
			return nil
		}
	})
	w.launch()
	w.upload(s.ID, w.begin())
	w.verify(w.wait(s.ID, over))
}

// An upload that was aborted while nobody could tell whether its completion had arrived is not taken for completed by the
// daemon's next process.
func TestUploadThatIsGoneAfterARestartIsNotTakenForCompleted(t *testing.T) {
	w := newWorld(t)
	s := w.create()
	w.proxy.set(func() {
		w.proxy.meddle = func(_ http.ResponseWriter, r *http.Request) bool {
			if r.Method == http.MethodPost {
				panic(http.ErrAbortHandler)
			}
			return false
		}
	})
	w.launch()
	u := w.begin()
	w.upload(s.ID, u)
	if got := w.wait(s.ID, over); got.Status != snapshot.Failed || got.Error.Code != vm.CodeUnavailable {
		t.Fatalf("the snapshot is %+v: %+v", got, got.Error)
	}
	w.end()
	w.s3.Abort("rootfs", u.Artifacts[0].UploadID)
	w.proxy.set(func() { w.proxy.meddle = nil })
	w.start()
	w.upload(s.ID, u)
	w.launch()
	if got := w.wait(s.ID, over); got.Status != snapshot.Failed || !strings.Contains(got.Error.Message, "begin another") {
		t.Fatalf("the snapshot is %+v: %+v", got, got.Error)
	}
	w.upload(s.ID, w.begin())
	w.verify(w.wait(s.ID, over))
}

func TestRedirectToAnotherServerIsNotFollowed(t *testing.T) {
	w := newWorld(t)
	s := w.create()
	asked := make(chan struct{}, 10)
	other := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { asked <- struct{}{} }))
	defer other.Close()
	w.proxy.set(func() {
		w.proxy.meddle = func(rw http.ResponseWriter, r *http.Request) bool {
			http.Redirect(rw, r, other.URL, http.StatusTemporaryRedirect)
			return true
		}
	})
	w.launch()
	w.upload(s.ID, w.begin())
	if got := w.wait(s.ID, over); got.Status != snapshot.Failed || !strings.Contains(got.Error.Message, "redirects") || len(asked) != 0 {
		t.Fatalf("the snapshot is %+v: %+v", got, got.Error)
	}
}

func TestStagedFileThatWasCutIsNotSent(t *testing.T) {
	w := newWorld(t)
	s := w.create()
	w.launch()
	w.wait(s.ID, staged)
	if err := os.Truncate(filepath.Join(w.base, "snapshots", s.ID, "rootfs.zst"), mib); err != nil {
		t.Fatal(err)
	}
	w.upload(s.ID, w.begin())
	if got := w.wait(s.ID, over); got.Status != snapshot.Failed || !strings.Contains(got.Error.Message, "damaged") {
		t.Fatalf("the snapshot is %+v: %+v", got, got.Error)
	}
}

func TestUploadInProgressIsInUse(t *testing.T) {
	w := newWorld(t)
	s := w.create()
	u := w.begin()
	w.upload(s.ID, u)
	if err := w.snapshots.Delete(t.Context(), s.ID); !errors.Is(err, snapshot.ErrInUse) {
		t.Errorf("Delete: %v", err)
	}
	if _, err := w.snapshots.Upload(t.Context(), s.ID, w.begin()); !errors.Is(err, snapshot.ErrInUse) {
		t.Errorf("another upload: %v", err)
	}
	w.upload(s.ID, u)
	w.launch()
	w.verify(w.wait(s.ID, over))
	w.upload(s.ID, u) // once more
	err := w.db.View(t.Context(), func(reader store.Reader) error {
		r, err := snapshot.Records.Get(reader, s.ID)
		if err != nil {
			return err
		}
		for _, a := range r.Status.Artifacts {
			if !a.Completed || len(a.Upload.Parts) > 0 || a.Upload.CompleteURL != "" {
				t.Errorf("it keeps %+v", a)
			}
		}
		return nil
	})
	if err != nil {
		t.Error(err)
	}
}

func TestUnusedSnapshotIsRemovedAfterTwoDays(t *testing.T) {
	w := newWorld(t)
	s := w.create()
	w.launch()
	w.wait(s.ID, staged)
	w.end()
	w.mu.Lock()
	w.now = w.now.Add(47 * time.Hour)
	w.mu.Unlock()
	w.start()
	w.launch()
	if _, err := w.snapshots.Get(t.Context(), s.ID); err != nil {
		t.Fatal(err)
	}
	w.end()
	w.mu.Lock()
	w.now = w.now.Add(2 * time.Hour)
	w.mu.Unlock()
	w.start()
	w.launch()
	wait.Until(t, "the snapshot expires", func() (snapshot.Snapshot, bool) {
		got, err := w.snapshots.Get(t.Context(), s.ID)
		return got, errors.Is(err, snapshot.ErrNotFound)
	})
	w.gone(s.ID)
}

// The daemon dies before the answer that there is a snapshot.
func TestHalfTakenSnapshotIsRemoved(t *testing.T) {
	w := newWorld(t)
	s := w.create()
	err := w.db.Update(t.Context(), func(tx store.Tx) error {
		r, err := snapshot.Records.Get(tx, s.ID)
		if err != nil {
			return err
		}
		r.Status.Phase = snapshot.Sealing
		return snapshot.Records.Update(tx, r)
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Mkdir(filepath.Join(w.base, "snapshots", "stranger"), 0o700); err != nil {
		t.Fatal(err)
	}
	w.end()
	w.start()
	w.gone(s.ID)
	if d, err := w.disks.Lookup(t.Context(), "a"); err != nil || d.Depth != 2 {
		t.Errorf("the disk is %+v, %v", d, err)
	}
}

// TestSnapshotThatCannotBeStagedHasFailed: it is not tried for ever, and can be deleted.
func TestSnapshotThatCannotBeStagedHasFailed(t *testing.T) {
	w := newWorld(t)
	s := w.create()
	folder := filepath.Join(w.base, "snapshots", s.ID)
	sealed, err := filepath.Glob(filepath.Join(folder, "disk.*"))
	if err != nil || len(sealed) == 0 {
		t.Fatalf("sealed: %v, %v", sealed, err)
	}
	for _, path := range sealed {
		if err := os.Remove(path); err != nil {
			t.Fatal(err)
		}
	}
	w.upload(s.ID, w.begin())
	tries := 0
	for ; tries < 10; tries++ {
		if got, err := w.snapshots.Get(t.Context(), s.ID); err != nil {
			t.Fatal(err)
		} else if got.Status == snapshot.Failed {
			break
		}
		if err := w.snapshots.Delete(t.Context(), s.ID); !errors.Is(err, snapshot.ErrInUse) {
			t.Fatalf("deleted while it is tried: %v", err)
		}
		_, _ = w.snapshots.Reconcile(t.Context(), s.ID)
	}
	got, err := w.snapshots.Get(t.Context(), s.ID)
	if err != nil || got.Error == nil || got.Error.Code != vm.CodeInternal || tries < 2 {
		t.Fatalf("after %d tries: %+v, %v", tries, got, err)
	}
	for _, name := range []string{"rootfs", "rootfs.zst.new"} {
		if _, err := os.Stat(filepath.Join(folder, name)); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("%s is left behind: %v", name, err)
		}
	}
	if err := w.snapshots.Delete(t.Context(), s.ID); err != nil {
		t.Fatal(err)
	}
	w.launch()
	w.gone(s.ID)
}
