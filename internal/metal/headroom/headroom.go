// Package headroom sets disk space aside for deletions. A deletion frees space only after the store
// has recorded it, which a full disk would otherwise prevent. A migration to another host counts as a deletion.
package headroom

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/store"
)

const (
	size = 8 << 20
	// portion is how much is released at a time. Guests take whatever the store does not use at once.
	portion = 256 << 10
	// refillAbove is the free space that a refill requires, so that it does not fill the disk again.
	refillAbove    = 4 * size
	refillInterval = 10 * time.Second
	// spareInodes is enough for the files that the daemon removes when it stops and creates when it
	// starts, such as the store's log.
	spareInodes = 8
	// migrationInodes is enough for the overlays and device state of the first VMs that leave, which then free their own.
	migrationInodes = 16
)

// File holds the space. It must be on the store's file system.
type File struct {
	path string
	mu   sync.Mutex
}

// In returns the File in baseDir, which Run creates.
func In(baseDir string) *File { return &File{path: filepath.Join(baseDir, "deletion.headroom")} }

// Run refills the file whenever there is room, until ctx is done.
func (f *File) Run(ctx context.Context, logger *slog.Logger) error {
	for failed := false; ; {
		err := f.refill()
		if err != nil && !failed {
			logger.WarnContext(ctx, "failed to set space aside for deletions", "error", err)
		}
		failed = err != nil
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(refillInterval):
		}
	}
}

func (f *File) refill() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	var fs unix.Statfs_t
	if err := unix.Statfs(filepath.Dir(f.path), &fs); err != nil {
		return fmt.Errorf("measure free space: %w", err)
	}
	fewInodes := fs.Files > 0 && fs.Ffree < 2*(spareInodes+migrationInodes)
	if fewInodes || fs.Bavail*uint64(fs.Bsize) < refillAbove {
		return nil
	}
	if err := errors.Join(holdInodes(f.inodesDir(), spareInodes), holdInodes(f.migrationInodesDir(), migrationInodes)); err != nil {
		return err
	}
	missing := size - f.size()
	if missing <= 0 {
		return nil
	}
	file, err := os.OpenFile(f.path, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	// Random data takes up its full size even on a file system that compresses.
	_, err = io.CopyN(file, rand.Reader, missing)
	return errors.Join(err, file.Close())
}

func (f *File) inodesDir() string { return f.path + ".inodes" }

func (f *File) migrationInodesDir() string { return f.path + ".migration-inodes" }

func holdInodes(dir string, count int) error {
	for i := range count {
		if err := os.MkdirAll(filepath.Join(dir, strconv.Itoa(i)), 0o700); err != nil {
			return err
		}
	}
	return nil
}

func (f *File) size() int64 {
	info, err := os.Stat(f.path)
	if err != nil {
		return 0
	}
	return info.Size()
}

// ReleaseForFiles frees one inode or portion for the files that a migration writes, and reports whether there was one.
// It keeps half of the space for the store.
func (f *File) ReleaseForFiles() bool { return f.releaseMigrationInode() || f.release(size/2) }

// releaseMigrationInode frees one inode if the file system is short of them, and reports whether it did.
func (f *File) releaseMigrationInode() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	var fs unix.Statfs_t
	err := unix.Statfs(filepath.Dir(f.path), &fs)
	// A few can be free again, because a failed export removes its overlays.
	if err != nil || fs.Files == 0 || fs.Ffree >= migrationInodes {
		return false
	}
	for i := range migrationInodes {
		if os.Remove(filepath.Join(f.migrationInodesDir(), strconv.Itoa(i))) == nil {
			return true
		}
	}
	return false
}

// release frees one portion if the file has more than keep bytes, and reports whether it did.
func (f *File) release(keep int64) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	held := f.size()
	return held > keep && os.Truncate(f.path, max(held-portion, 0)) == nil
}

// ReleaseInodes frees a few inodes, so that the daemon can start on a file system that has none left.
func (f *File) ReleaseInodes() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	return os.RemoveAll(f.inodesDir())
}

// allowedKey is the context key for the number of bytes that an update must leave in the file.
type allowedKey struct{}

// Allow returns a context whose store updates may use the space. It is for the steps of a deletion.
func Allow(ctx context.Context) context.Context { return context.WithValue(ctx, allowedKey{}, 0) }

// AllowPart is like [Allow], but leaves a quarter of the space for deletions. It is for the steps of
// stopping a VM, which frees nothing, but may have to precede a migration.
func AllowPart(ctx context.Context) context.Context {
	return context.WithValue(ctx, allowedKey{}, size/4)
}

// Wrap returns a store that releases space and tries again if an update that [Allow] has marked finds
// the disk full.
func (f *File) Wrap(s store.Store) store.Store { return wrapped{s, f} }

type wrapped struct {
	store.Store
	file *File
}

func (s wrapped) Update(ctx context.Context, change func(store.Tx) error) error {
	keep, allowed := ctx.Value(allowedKey{}).(int)
	for {
		err := s.Store.Update(ctx, change)
		if !allowed || !errors.Is(err, store.ErrFull) {
			return err
		}
		released := s.file.release(int64(keep))
		if !released {
			return err
		}
	}
}
