package library

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/diskimage"
	"freehold.dev/freehold/internal/kernel/retry"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// maxBootBytes is the maximum size of a kernel or initrd.
const maxBootBytes = 1 << 30

// fetch is an image download in progress.
type fetch struct {
	library *Library
	entry   *entry
	ref     string
	cancel  context.CancelFunc

	// diskBytes is the size of the largest disk that was based on the image when the fetch began.
	diskBytes int64
	// verifiedBytes is the disk usage of the artifacts that are complete.
	verifiedBytes int64
}

// run downloads all artifacts and installs the image. After a temporary error it keeps the partial
// files for the next attempt.
func (f *fetch) run(ctx context.Context) (*record, error) {
	l := f.library
	select {
	case l.slots <- struct{}{}:
		defer func() { <-l.slots }()
	case <-ctx.Done():
		return nil, f.contextError(ctx)
	}
	r, err := f.fetch(ctx)
	if err != nil && ctx.Err() != nil {
		return nil, f.contextError(ctx)
	}
	if fsutil.IsFull(err) {
		err = fmt.Errorf("%w: host file system is full", vm.ErrInsufficientCapacity)
	}
	if errors.Is(err, image.ErrIntegrity) || errors.Is(err, vm.ErrInsufficientCapacity) {
		trash, trashErr := l.trashPartial(f.ref)
		err = errors.Join(err, trashErr, fsutil.StripPath(os.RemoveAll(trash)))
	}
	return r, err
}

// contextError returns the error for a fetch whose context is done.
func (f *fetch) contextError(ctx context.Context) error {
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return fmt.Errorf("%w: timed out after %s", image.ErrUnavailable, f.library.FetchTimeout)
	}
	return context.Cause(ctx)
}

// finish records the result and wakes the image's users.
func (f *fetch) finish(r *record, err error) {
	l := f.library
	e := f.entry
	l.mu.Lock()
	e.fetch = nil
	switch {
	case err == nil:
		e.record = r
		e.clearFailure()
		l.setCacheFlag(e, e.spec.CacheImage)
	case l.closed:
	case e.idle():
		l.abandon(f.ref, e)
	case errors.Is(err, context.Canceled): // canceled as unused, but requested again since
		e.err = nil
		_ = l.start(e)
		l.mu.Unlock()
		return
	default:
		e.err = err
		e.failures++
		e.retryAt = l.Now().Add(retry.Delay(e.failures, l.FailureBackoff, maxFailureBackoff))
		l.Logger.Warn("failed to fetch image", slog.String("ref", f.ref), slog.Any("error", err))
	}
	var waiting []string
	if !l.closed {
		waiting = slices.Collect(maps.Keys(e.users))
	}
	l.mu.Unlock()
	for _, user := range waiting {
		l.Wake(user)
	}
}

// source returns an artifact's latest source. Its signed URL can be renewed during the download.
func (f *fetch) source(name string) (metalv1.ImageSource, bool) {
	f.library.mu.Lock()
	defer f.library.mu.Unlock()
	src, ok := image.Sources(f.entry.spec)[name]
	return src, ok
}

func (f *fetch) fetch(ctx context.Context) (*record, error) {
	l := f.library
	diskMiB, err := l.LargestDiskMiB(ctx, f.ref)
	if err != nil {
		return nil, fmt.Errorf("find the image's size limit: %w", err)
	}
	f.diskBytes = diskMiB << 20
	dir := l.fetchDir(f.ref)
	if err := fsutil.EnsureDir(dir, 0o750, l.GID); err != nil {
		return nil, fmt.Errorf("create download directory: %w", err)
	}
	r := &record{Ref: f.ref, Files: map[string]fileRecord{}}
	for _, name := range []string{kernel, initrd, rootfs} { // smallest first
		if _, ok := f.source(name); !ok {
			continue
		}
		stored, err := f.ensureArtifact(ctx, dir, name)
		if err == nil && name == rootfs {
			stored, err = f.ensureNative(ctx, dir, stored)
		}
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		r.Files[name] = stored
		f.verifiedBytes += artifactUsage(filepath.Join(dir, name))
	}
	if r.Format, r.VirtualBytes, err = l.probe(ctx, filepath.Join(dir, rootfs)); err != nil {
		return nil, fmt.Errorf("%s: %w", rootfs, err)
	}
	if err := f.install(dir, r); err != nil {
		return nil, fmt.Errorf("install image: %w", fsutil.StripPath(err))
	}
	l.Pool.Set(poolKey(f.ref), f.verifiedBytes)
	return r, nil
}

// install renames the download directory to its final name.
func (f *fetch) install(dir string, r *record) error {
	l := f.library
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	for _, e := range entries {
		if _, ok := r.Files[strings.TrimSuffix(e.Name(), originalSuffix)]; !ok {
			err = errors.Join(err, os.Remove(filepath.Join(dir, e.Name())))
		}
	}
	if err = errors.Join(err, r.write(dir, l.GID)); err != nil {
		return err
	}
	to := l.dir(f.ref)
	if _, err := os.Lstat(to); err == nil { // replace a corrupt copy; running VMs keep their open files
		trash, err := l.moveToTrash(to)
		if err = errors.Join(err, os.RemoveAll(trash)); err != nil {
			return err
		}
	}
	if err := os.Rename(dir, to); err != nil {
		return err
	}
	return fsutil.Sync(l.Dir)
}

// ensureArtifact downloads and verifies an artifact, unless an earlier attempt did.
func (f *fetch) ensureArtifact(ctx context.Context, dir, name string) (fileRecord, error) {
	src, _ := f.source(name)
	path := filepath.Join(dir, name)
	if stored, ok := readFileRecord(path); ok && stored.hasDigest(src.SHA256) {
		return stored, nil
	}
	// An earlier attempt may have stored different content. Remove its record and its compressed
	// original before the download overwrites it.
	if err := errors.Join(fsutil.Remove(path+".json"), fsutil.Remove(path+originalSuffix), fsutil.Sync(dir)); err != nil {
		return fileRecord{}, fmt.Errorf("remove previous download: %w", err)
	}
	d := &fileDownload{fetch: f, name: name, path: path + partSuffix}
	served, err := d.run(ctx)
	if err != nil {
		return fileRecord{}, err
	}
	stored, err := f.verify(ctx, name, path, d.path, served, src.SHA256)
	if errors.Is(err, image.ErrIntegrity) && d.resumed {
		// The file may have changed between responses, been corrupted by a power loss, or been
		// imported. Retry once from the start.
		d.discard()
		if served, err = d.run(ctx); err != nil {
			return fileRecord{}, err
		}
		stored, err = f.verify(ctx, name, path, d.path, served, src.SHA256)
	}
	if err != nil {
		return fileRecord{}, err
	}
	if err := writeJSON(dir, name+".json", stored, f.library.GID); err != nil {
		return fileRecord{}, fmt.Errorf("write file record: %w", fsutil.StripPath(err))
	}
	d.discard()
	return stored, nil
}

func readFileRecord(path string) (fileRecord, bool) {
	data, err := os.ReadFile(path + ".json")
	if err != nil {
		return fileRecord{}, false
	}
	var stored fileRecord
	if err := json.Unmarshal(data, &stored); err != nil {
		return fileRecord{}, false
	}
	info, err := os.Stat(path)
	return stored, err == nil && info.Size() == stored.Bytes
}

// verify checks the download at part and stores it at path, decompressing it if needed. served is the
// digest of the download. Either it or the digest of the decompressed data must equal want.
func (f *fetch) verify(ctx context.Context, name, path, part, served, want string) (fileRecord, error) {
	file, err := os.Open(part)
	if err != nil {
		return fileRecord{}, fmt.Errorf("open download: %w", fsutil.StripPath(err))
	}
	defer file.Close()
	prefix, err := readPrefix(file, 64)
	if err != nil {
		return fileRecord{}, fmt.Errorf("read file header: %w", err)
	}
	// Kernels accept a compressed initrd, so keep it as is if its digest matches.
	keepCompressed := name == initrd && served == want
	if !diskimage.Compressed(prefix) || keepCompressed {
		if served != want {
			return fileRecord{}, mismatch(served, want)
		}
		return f.storeAsIs(path, part, served)
	}
	if err := checkDeclaredSize(prefix, f.limit(name)); err != nil {
		return fileRecord{}, err
	}
	size, plain, err := f.decompress(ctx, name, file, path, fsutil.Allocated(part))
	if err != nil {
		return fileRecord{}, err
	}
	if served != want && plain != want {
		return fileRecord{}, mismatch(served, want)
	}
	// If only the compressed file has the wanted digest, keep it too; see originalSuffix.
	if plain != want {
		err = fsutil.StripPath(os.Rename(part, path+originalSuffix))
	}
	return fileRecord{Bytes: size, DownloadSHA256: served, ContentSHA256: plain}, err
}

// readPrefix returns up to n bytes from the start of file.
func readPrefix(file *os.File, n int64) ([]byte, error) {
	data, err := io.ReadAll(io.NewSectionReader(file, 0, n))
	return data, fsutil.StripPath(err)
}

func mismatch(got, want string) error {
	return fmt.Errorf("%w: SHA-256 is %s, expected %s", image.ErrIntegrity, got, want)
}

// storeAsIs renames the download to path without decompressing it.
func (f *fetch) storeAsIs(path, part, digest string) (fileRecord, error) {
	file, err := os.OpenFile(part, os.O_RDWR, 0)
	if err != nil {
		return fileRecord{}, fmt.Errorf("open download: %w", fsutil.StripPath(err))
	}
	info, err := file.Stat()
	if err = errors.Join(err, shareReadOnly(file, f.library.GID), file.Sync(), file.Close()); err != nil {
		return fileRecord{}, fmt.Errorf("finish download: %w", fsutil.StripPath(err))
	}
	if err := os.Rename(part, path); err != nil {
		return fileRecord{}, fmt.Errorf("rename download: %w", fsutil.StripPath(err))
	}
	return fileRecord{Bytes: info.Size(), DownloadSHA256: digest, ContentSHA256: digest}, nil
}

// limit returns the maximum size of an artifact in bytes.
func (f *fetch) limit(name string) int64 {
	if name == rootfs {
		// Admit a snapshot of a full disk, with an eighth for the overhead of its format.
		return max(f.library.MaxBytes, f.diskBytes+f.diskBytes/8)
	}
	return min(maxBootBytes, f.library.MaxBytes)
}

func errTooLarge(limit int64) error {
	return fmt.Errorf("%w: size exceeds the limit of %d MiB", image.ErrIntegrity, limit>>20)
}

// probe returns a disk's format and virtual size, or image.ErrIntegrity if it is not safe to use.
func (l *Library) probe(ctx context.Context, path string) (image.Format, int64, error) {
	file, err := os.Open(path)
	if err != nil {
		return "", 0, fmt.Errorf("open disk image: %w", fsutil.StripPath(err))
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return "", 0, fmt.Errorf("stat disk image: %w", fsutil.StripPath(err))
	}
	prefix, err := readPrefix(file, diskimage.DetectBytes)
	if err != nil {
		return "", 0, fmt.Errorf("read file header: %w", err)
	}
	format, err := diskimage.Detect(prefix)
	if err != nil {
		return "", 0, contentError(err)
	}
	if format == diskimage.Raw || format == diskimage.ISO {
		return image.Raw, (info.Size() + 511) &^ 511, nil // round up to whole 512-byte sectors
	}
	h, err := diskimage.ParseQCOW2(prefix)
	if err != nil {
		return "", 0, fmt.Errorf("%w: %w", image.ErrIntegrity, err)
	}
	if reason, ok := h.Standalone(info.Size()); !ok {
		return "", 0, fmt.Errorf("%w: the qcow2 file %s", image.ErrIntegrity, reason)
	}
	if err := qcow2.Check(ctx, qcow2.User{UID: nobody, GID: l.GID}, path); err != nil {
		if errors.Is(err, qcow2.ErrFormat) {
			err = fmt.Errorf("%w: %w", image.ErrIntegrity, err)
		}
		return "", 0, err
	}
	return image.QCOW2, h.Bytes, nil
}

// nobody is the UID of the unprivileged user.
const nobody = 65534
