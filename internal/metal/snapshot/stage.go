package snapshot

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"

	"github.com/klauspost/compress/zstd"
	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// Artifact names, which are also their file names, and the suffixes of staged and temporary files.
const (
	rootfs       = "rootfs"
	kernel       = "kernel"
	initrd       = "initrd"
	stagedSuffix = ".zst"
	tempSuffix   = ".new"
)

// stage writes a standalone compressed file for each artifact, then releases the chain and image.
func (s *Store) stage(ctx context.Context, r *Record) error {
	if r.Status.Phase == Ready {
		return nil
	}
	dir := s.dir(r.Name)
	for i := range r.Status.Artifacts {
		a := &r.Status.Artifacts[i]
		if a.staged() {
			continue
		}
		plain := filepath.Join(dir, a.Name)
		done, err := s.stageArtifact(ctx, r, a.Name, plain)
		if err != nil {
			return err
		}
		a.SHA256 = done.SHA256
		a.SizeBytes = done.SizeBytes
		a.StoredSizeBytes = done.StoredSizeBytes
		err = s.updateState(ctx, r.Name, func(st *State) {
			st.Artifacts[i].SHA256 = done.SHA256
			st.Artifacts[i].SizeBytes = done.SizeBytes
			st.Artifacts[i].StoredSizeBytes = done.StoredSizeBytes
		})
		if err != nil {
			return fmt.Errorf("record staged %s: %w", a.Name, err)
		}
		if err := os.Remove(plain); err != nil {
			return fmt.Errorf("remove uncompressed %s: %w", a.Name, fsutil.StripPath(err))
		}
	}
	err := s.updateState(ctx, r.Name, func(st *State) {
		st.Phase = Ready
		st.Chain = nil
	})
	if err != nil {
		return fmt.Errorf("record end of staging: %w", err)
	}
	if err := removeUnstaged(dir, r.Status.Artifacts); err != nil {
		return err
	}
	s.Pool.Set(ownerKey(r.Name), fsutil.Allocated(dir))
	return s.Images.Release(ctx, ownerKey(r.Name))
}

// stageArtifact writes one compressed artifact. It removes partial files on failure.
func (s *Store) stageArtifact(ctx context.Context, r *Record, name, plain string) (done artifactState, err error) {
	defer func() {
		if err == nil {
			return
		}
		// The exit status of qemu-img does not identify a full disk.
		if fileSystemFull(s.Dir) {
			err = errors.Join(vm.ErrInsufficientCapacity, err)
		}
		if name == rootfs {
			err = errors.Join(err, fsutil.Remove(plain))
		}
		err = errors.Join(err, fsutil.Remove(plain+stagedSuffix+tempSuffix))
	}()
	if name == rootfs {
		if err := s.flatten(ctx, r, plain); err != nil {
			return artifactState{}, err
		}
	}
	if done, err = compress(ctx, plain, plain+stagedSuffix); err != nil {
		return artifactState{}, fmt.Errorf("stage %s: %w", name, fsutil.StripPath(err))
	}
	return done, nil
}

// minFreeBytes is the free space below which a file system counts as full.
const minFreeBytes = 1 << 20

func fileSystemFull(path string) bool {
	var fs unix.Statfs_t
	return unix.Statfs(path, &fs) == nil && fs.Bavail*uint64(fs.Bsize) < minFreeBytes
}

// flatten copies the sealed disk into one file.
func (s *Store) flatten(ctx context.Context, r *Record, to string) error {
	// Pins are kept in memory, so pin the image again in case the daemon restarted.
	if _, err := s.Images.Ensure(ctx, r.Spec.Image, ownerKey(r.Name)); err != nil {
		if errors.Is(err, image.ErrFetching) {
			return reconcile.RetryAfter(imagePollInterval, err)
		}
		return err
	}
	c := r.Status.Chain
	user := qcow2.User{UID: c.UID, GID: c.GID}
	from := filepath.Join(s.dir(r.Name), c.File)
	header, err := qcow2.Read(from)
	if err != nil {
		return fmt.Errorf("read the sealed disk: %w", fsutil.StripPath(err))
	}
	if err := fsutil.Remove(to); err != nil {
		return fmt.Errorf("remove previous flattened disk: %w", err)
	}
	err = qcow2.Create(to, header.Bytes, "", "", func(f *os.File) error { return fsutil.Chown(f, user.UID, user.GID) })
	if err != nil {
		return fmt.Errorf("create flattened disk: %w", fsutil.StripPath(err))
	}
	return qcow2.Flatten(ctx, user, from, image.QCOW2, to)
}

// compress durably writes a zstd-compressed copy of a file. The temporary name is fixed so that a
// retry after a crash overwrites it: it can be as large as the disk.
func compress(ctx context.Context, from, to string) (artifactState, error) {
	src, err := os.Open(from)
	if err != nil {
		return artifactState{}, err
	}
	defer src.Close()
	temp := to + tempSuffix
	dst, err := os.OpenFile(temp, os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return artifactState{}, err
	}
	defer dst.Close()
	z, err := zstd.NewWriter(dst, zstd.WithEncoderConcurrency(1), zstd.WithEncoderLevel(zstd.SpeedFastest))
	if err != nil {
		return artifactState{}, fmt.Errorf("create zstd encoder: %w", err)
	}
	sum := sha256.New()
	n, err := io.Copy(io.MultiWriter(sum, z), &contextReader{ctx, src})
	if err = errors.Join(err, z.Close()); err != nil {
		return artifactState{}, err
	}
	info, err := dst.Stat()
	if err = errors.Join(err, dst.Sync()); err != nil {
		return artifactState{}, err
	}
	if err := os.Rename(temp, to); err != nil {
		return artifactState{}, err
	}
	return artifactState{SHA256: hex.EncodeToString(sum.Sum(nil)), SizeBytes: n, StoredSizeBytes: info.Size()}, fsutil.Sync(filepath.Dir(to))
}

// contextReader fails reads once its context is done.
type contextReader struct {
	ctx context.Context
	io.Reader
}

func (c *contextReader) Read(p []byte) (int, error) {
	if c.ctx.Err() != nil {
		return 0, context.Cause(c.ctx)
	}
	return c.Reader.Read(p)
}

// removeUnstaged deletes everything in dir except the staged artifacts.
func removeUnstaged(dir string, artifacts []artifactState) error {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return fmt.Errorf("list snapshot files: %w", fsutil.StripPath(err))
	}
	for _, e := range entries {
		if !slices.ContainsFunc(artifacts, func(a artifactState) bool { return a.Name+stagedSuffix == e.Name() }) {
			if err := os.Remove(filepath.Join(dir, e.Name())); err != nil {
				return fmt.Errorf("remove %s: %w", e.Name(), fsutil.StripPath(err))
			}
		}
	}
	if err := fsutil.Sync(dir); err != nil {
		return fmt.Errorf("sync snapshot directory: %w", err)
	}
	return nil
}
