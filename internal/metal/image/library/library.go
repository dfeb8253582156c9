// Package library downloads, verifies and caches images.
//
// Each image has a directory with its files and an image.json record, whose modification time is
// the image's last use. The directory appears atomically, and only the record changes afterward.
// Downloads are written to .fetch-* directories and resume after a restart.
package library

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/outbound"
	"freehold.dev/freehold/internal/metal/storage"
)

// Config configures a Library. Fields without a default are required.
type Config struct {
	// Dir holds the images.
	Dir string
	// GID is the group that may read the images.
	GID  int
	Pool *storage.Pool
	// InUse returns the image refs of all VMs. Those images are never pruned.
	InUse func(ctx context.Context) ([]string, error)
	// LargestDiskMiB returns the largest disk size among the VMs that use an image, or 0.
	LargestDiskMiB func(ctx context.Context, ref string) (int64, error)
	// Wake is called for each user of an image when its download ends. It runs on the download's
	// goroutine.
	Wake   func(user string)
	Logger *slog.Logger
	// Server is the server that the host has joined, if any.
	Server outbound.Origin

	// MaxBytes limits a disk's size, both as served and decompressed (default 64 GiB). A VM with a
	// larger disk raises the limit for its image.
	MaxBytes int64
	// StallTimeout is how long a server may send nothing (default 30 s).
	StallTimeout time.Duration
	// FetchTimeout limits the total time for one image (default 6 h).
	FetchTimeout time.Duration
	// MaxAttempts limits consecutive requests without progress (default 5).
	MaxAttempts int
	// Backoff is the initial delay between those requests (default 1 s).
	Backoff time.Duration
	// FailureBackoff is the initial delay before a failed image is fetched from the same URLs again
	// (default 15 s).
	FailureBackoff time.Duration
	// Parallel is the maximum number of concurrent fetches (default 3).
	Parallel int
	// Now is the clock (default time.Now).
	Now func() time.Time
}

const (
	maxFailureBackoff = time.Hour
	retention         = 24 * time.Hour // of an unused image
	pruneInterval     = 10 * time.Minute
)

// Library is a host's image cache. It implements vm.Images.
type Library struct {
	Config
	client *http.Client
	slots  chan struct{}
	ctx    context.Context // parent of all downloads
	stop   context.CancelCauseFunc

	mu      sync.Mutex
	closed  bool
	entries map[string]*entry // by ref
	running sync.WaitGroup
}

// entry is an image that is cached, downloading or failed. Library.mu guards it.
type entry struct {
	spec  metalv1.ImageSpec // from the latest request
	users map[string]bool
	// wanted is set if the last Sync listed the image.
	wanted bool

	record *record // nil unless cached
	fetch  *fetch  // nil unless downloading

	// After a failure, err is returned until retryAt for the URLs in tried.
	err      error
	tried    map[string]bool
	failures int
	retryAt  time.Time
}

func (e *entry) idle() bool { return len(e.users) == 0 && !e.wanted }

func (e *entry) clearFailure() {
	e.err = nil
	e.tried = nil
	e.failures = 0
}

// New returns a Library with the images found in c.Dir.
func New(c Config) (*Library, error) {
	defaults(&c)
	l := &Library{Config: c, entries: map[string]*entry{}, slots: make(chan struct{}, c.Parallel), client: newClient(c)}
	l.ctx, l.stop = context.WithCancelCause(context.Background())
	if err := os.MkdirAll(c.Dir, 0o711); err != nil {
		return nil, fmt.Errorf("create image directory: %w", err)
	}
	dirs, err := os.ReadDir(c.Dir)
	if err != nil {
		return nil, fmt.Errorf("list images: %w", err)
	}
	for _, f := range dirs {
		path := filepath.Join(c.Dir, f.Name())
		if strings.HasPrefix(f.Name(), trashPrefix) {
			if err := os.RemoveAll(path); err != nil {
				return nil, fmt.Errorf("empty the trash: %w", err)
			}
		}
		if hash, isPartial := strings.CutPrefix(f.Name(), fetchPrefix); isPartial {
			l.Pool.Set(poolKeyForDir(hash), fsutil.Allocated(path))
		}
		if strings.HasPrefix(f.Name(), ".") || !f.IsDir() {
			continue
		}
		r, err := readRecord(path)
		if err != nil || dirName(r.Ref) != f.Name() {
			l.Logger.Error("image is corrupt and will be downloaded again on next use", slog.String("dir", f.Name()), slog.Any("error", err))
			continue
		}
		l.entries[r.Ref] = &entry{spec: metalv1.ImageSpec{Ref: r.Ref}, users: map[string]bool{}, record: r}
		l.Pool.Set(poolKey(r.Ref), r.allocated(path))
	}
	return l, nil
}

func defaults(c *Config) {
	c.StallTimeout = cmp.Or(c.StallTimeout, 30*time.Second)
	c.FetchTimeout = cmp.Or(c.FetchTimeout, 6*time.Hour)
	c.Backoff = cmp.Or(c.Backoff, time.Second)
	c.FailureBackoff = cmp.Or(c.FailureBackoff, 15*time.Second)
	c.MaxBytes = cmp.Or(c.MaxBytes, 64<<30)
	c.MaxAttempts = cmp.Or(c.MaxAttempts, 5)
	c.Parallel = cmp.Or(c.Parallel, 3)
	if c.Now == nil {
		c.Now = time.Now
	}
}

// Run prunes periodically until ctx is done, then closes the library.
func (l *Library) Run(ctx context.Context) error {
	defer l.Close()
	tick := time.NewTicker(pruneInterval)
	defer tick.Stop()
	for {
		// Wait first: at startup, Sync has not yet reported which images are wanted.
		select {
		case <-tick.C:
		case <-ctx.Done():
			return nil
		}
		if err := l.Prune(ctx); err != nil && ctx.Err() == nil {
			l.Logger.Error("failed to prune images", slog.Any("error", err))
		}
	}
}

// Close cancels all downloads and waits for them. Their partial files are kept.
func (l *Library) Close() {
	l.mu.Lock()
	l.closed = true
	l.mu.Unlock()
	l.stop(image.ErrShuttingDown)
	l.running.Wait()
}

// Ensure implements vm.Images. It never waits for a download. It can also return
// image.ErrUnavailable, vm.ErrInsufficientCapacity and image.ErrShuttingDown.
func (l *Library) Ensure(_ context.Context, spec metalv1.ImageSpec, user string) (image.Files, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return image.Files{}, image.ErrShuttingDown
	}
	e, err := l.upsert(spec)
	if err != nil {
		return image.Files{}, err
	}
	pinned := e.users[user]
	e.users[user] = true
	if e.record != nil {
		files, err := e.record.files(l.dir(spec.Ref), spec)
		if err == nil {
			if !pinned {
				l.setCacheFlag(e, spec.CacheImage)
				l.touch(spec.Ref)
			}
			return files, nil
		}
		l.Logger.Error("image is corrupt; downloading it again", slog.String("ref", spec.Ref), slog.Any("error", err))
		e.record = nil
	}
	return image.Files{}, l.start(e)
}

// Release implements vm.Images.
func (l *Library) Release(_ context.Context, user string, except ...string) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	for ref, e := range l.entries {
		if !e.users[user] || slices.Contains(except, ref) {
			continue
		}
		delete(e.users, user)
		if e.record != nil {
			l.touch(ref)
		} else {
			l.abandon(ref, e)
		}
	}
	return nil
}

// Check returns image.ErrConflict if the host has the ref with different content.
func (l *Library) Check(spec metalv1.ImageSpec) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.checkConflict(image.Canonical(spec))
}

// Sync replaces the set of images to prefetch and keep. If one conflicts with an existing image, it
// returns image.ErrConflict and changes nothing.
func (l *Library) Sync(_ context.Context, wanted []metalv1.ImageSpec) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return image.ErrShuttingDown
	}
	for _, spec := range wanted {
		if err := l.checkConflict(image.Canonical(spec)); err != nil {
			return err
		}
	}
	wasWanted := map[string]bool{}
	for ref, e := range l.entries {
		wasWanted[ref] = e.wanted
		e.wanted = false
	}
	var errs error
	for _, spec := range wanted {
		e, err := l.upsert(spec)
		if err != nil { // wanted has conflicting specs for one ref
			errs = errors.Join(errs, err)
			continue
		}
		e.wanted = true
		l.setCacheFlag(e, spec.CacheImage)
		if e.record == nil {
			_ = l.start(e) // the next sync retries failures
		}
	}
	for ref, e := range l.entries {
		switch {
		case e.wanted || !wasWanted[ref]:
		case e.record != nil:
			l.touch(ref)
		default:
			l.abandon(ref, e)
		}
	}
	return errs
}

// Prune removes images and partial downloads that have been unused for 24 hours.
func (l *Library) Prune(ctx context.Context) error {
	inUse, err := l.InUse(ctx)
	if err != nil {
		return fmt.Errorf("list images in use: %w", err)
	}
	keep := map[string]bool{}
	for _, ref := range inUse {
		keep[dirName(ref)] = true
	}
	trash, err := l.trashUnused(keep)
	for _, path := range trash {
		err = errors.Join(err, os.RemoveAll(path))
	}
	return err
}

// trashUnused moves expired directories to the trash. It holds the lock, so that none gains a user
// in the meantime.
func (l *Library) trashUnused(keep map[string]bool) (trash []string, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for ref, e := range l.entries {
		if e.record == nil {
			keep[dirName(ref)] = true
			continue
		}
		needed := !e.idle() || e.record.Cache || keep[dirName(ref)]
		if needed || !l.expired(filepath.Join(l.dir(ref), recordName)) {
			continue
		}
		to, err := l.moveToTrash(l.dir(ref))
		if err != nil {
			return trash, err
		}
		trash = append(trash, to)
		delete(l.entries, ref)
		l.Pool.Release(poolKey(ref))
	}
	dirs, err := os.ReadDir(l.Dir)
	for _, f := range dirs {
		hash, isPartial := strings.CutPrefix(f.Name(), fetchPrefix)
		path := filepath.Join(l.Dir, f.Name())
		if !isPartial || keep[hash] || !l.expired(path) {
			continue
		}
		to, err := l.moveToTrash(path)
		if err != nil {
			return trash, err
		}
		trash = append(trash, to)
		l.Pool.Release(poolKeyForDir(hash))
	}
	return trash, err
}

// moveToTrash renames a directory and returns its new path, so that the slow deletion can happen
// without the lock.
func (l *Library) moveToTrash(path string) (trash string, err error) {
	trash = filepath.Join(l.Dir, trashPrefix+rand.Text())
	if err := os.Rename(path, trash); err != nil && !errors.Is(err, os.ErrNotExist) {
		return "", fmt.Errorf("move image to the trash: %w", fsutil.StripPath(err))
	}
	return trash, nil
}

// expired reports whether a file has not been modified for at least the retention period.
func (l *Library) expired(path string) bool {
	info, err := os.Stat(path)
	return err == nil && l.Now().Sub(info.ModTime()) >= retention
}

// upsert creates or updates the entry for spec.
func (l *Library) upsert(spec metalv1.ImageSpec) (*entry, error) {
	spec = image.Canonical(spec)
	if err := l.checkConflict(spec); err != nil {
		return nil, err
	}
	e := l.entries[spec.Ref]
	if e == nil {
		e = &entry{users: map[string]bool{}}
		l.entries[spec.Ref] = e
	}
	if e.err != nil && !sameDigests(e.spec, spec) {
		e.clearFailure()
	}
	e.spec = spec
	return e, nil
}

// setCacheFlag persists whether a cached image is exempt from pruning.
func (l *Library) setCacheFlag(e *entry, cache bool) {
	if e.record == nil || e.record.Cache == cache {
		return
	}
	changed := *e.record
	changed.Cache = cache
	if err := changed.write(l.dir(changed.Ref), l.GID); err != nil {
		l.Logger.Error("failed to update image record", slog.String("ref", changed.Ref), slog.Any("error", err))
		return
	}
	e.record = &changed
}

// checkConflict rejects a ref that is cached or downloading with different digests. The ref of a
// failed download can be reused.
func (l *Library) checkConflict(spec metalv1.ImageSpec) error {
	e := l.entries[spec.Ref]
	switch {
	case e == nil:
		return nil
	case e.record != nil:
		if e.record.matches(spec) {
			return nil
		}
	case e.fetch == nil || sameDigests(e.spec, spec):
		return nil
	}
	return fmt.Errorf("%w: %s already exists on this host with different digests; use a new ref", image.ErrConflict, spec.Ref)
}

// start begins a fetch unless one is running or backing off. It returns image.ErrFetching or the
// last failure.
func (l *Library) start(e *entry) error {
	if e.fetch != nil {
		return image.ErrFetching
	}
	urls := urlsOf(e.spec)
	if e.err != nil && e.tried[urls] && l.Now().Before(e.retryAt) {
		return e.err
	}
	if e.tried == nil {
		e.tried = map[string]bool{}
	}
	e.tried[urls] = true
	ctx, cancel := context.WithTimeout(l.ctx, l.FetchTimeout)
	f := &fetch{library: l, entry: e, ref: e.spec.Ref, cancel: cancel}
	e.fetch = f
	l.running.Go(func() {
		defer cancel()
		r, err := f.run(ctx)
		f.finish(r, err)
	})
	return image.ErrFetching
}

// abandon cancels and removes an incomplete image, unless it has users or the last Sync listed it.
func (l *Library) abandon(ref string, e *entry) {
	if !e.idle() {
		return
	}
	if e.fetch != nil {
		e.fetch.cancel() // finish cleans up
		return
	}
	delete(l.entries, ref)
	trash, err := l.trashPartial(ref)
	l.running.Go(func() {
		if err := errors.Join(err, fsutil.StripPath(os.RemoveAll(trash))); err != nil {
			l.Logger.Error("failed to remove partial download", slog.String("ref", ref), slog.Any("error", err))
		}
	})
}

// trashPartial releases a partial download's reservation and moves its files to the trash.
func (l *Library) trashPartial(ref string) (trash string, err error) {
	l.Pool.Release(poolKey(ref))
	return l.moveToTrash(l.fetchDir(ref))
}

// touch updates an image's last-used time.
func (l *Library) touch(ref string) {
	now := l.Now()
	if err := os.Chtimes(filepath.Join(l.dir(ref), recordName), now, now); err != nil {
		l.Logger.Error("failed to update image last-used time", slog.String("ref", ref), slog.Any("error", err))
	}
}

const (
	fetchPrefix = ".fetch-"
	trashPrefix = ".trash-"
)

func (l *Library) dir(ref string) string { return filepath.Join(l.Dir, dirName(ref)) }

func (l *Library) fetchDir(ref string) string {
	return filepath.Join(l.Dir, fetchPrefix+dirName(ref))
}

func dirName(ref string) string {
	sum := sha256.Sum256([]byte(ref))
	return hex.EncodeToString(sum[:])
}

func poolKey(ref string) string { return poolKeyForDir(dirName(ref)) }

func poolKeyForDir(dir string) string { return "image/" + dir }
