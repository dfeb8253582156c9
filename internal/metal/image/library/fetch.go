package library

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"sync/atomic"

	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// maxBootBytes is the most that a kernel or an initrd may have.
const maxBootBytes = 1 << 30

// fetch is one image on its way.
type fetch struct {
	library *Library
	entry   *entry
	ref     string
	cancel  context.CancelFunc

	done, total atomic.Int64
	// whole is what the verified artifacts take.
	whole int64
}

// run fetches all artifacts, and moves them into place. What is left after an error that a later run can make up for
// stays for it.
func (f *fetch) run(ctx context.Context) (*record, error) {
	l := f.library
	select {
	case l.slots <- struct{}{}:
		defer func() { <-l.slots }()
	case <-ctx.Done():
		return nil, f.ended(ctx)
	}
	r, err := f.fetch(ctx)
	if err != nil && ctx.Err() != nil {
		return nil, f.ended(ctx)
	}
	if full := storage.IsFull(err); full || errors.Is(err, image.ErrIntegrity) || errors.Is(err, vm.ErrInsufficientCapacity) {
		if full {
			err = fmt.Errorf("%w: the file system of the host is full", vm.ErrInsufficientCapacity)
		}
		trash, failed := l.clean(f.ref)
		err = errors.Join(err, failed, withoutPath(os.RemoveAll(trash)))
	}
	return r, err
}

// ended says why the fetch was ended.
func (f *fetch) ended(ctx context.Context) error {
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return fmt.Errorf("%w: it takes longer than %s", image.ErrUnavailable, f.library.Deadline)
	}
	return context.Cause(ctx)
}

// finish records how it went, and wakes who waits.
func (f *fetch) finish(r *record, err error) {
	l, e := f.library, f.entry
	l.mu.Lock()
	e.fetch = nil
	switch {
	case err == nil:
		e.record = r
		e.err, e.tried, e.failures = nil, nil, 0
		l.keep(e, e.spec.CacheImage)
	case l.closed:
	case e.idle():
		l.abandon(f.ref, e)
	case errors.Is(err, context.Canceled): // nobody needed it when it was cancelled, but now somebody does
		e.err = nil
		_ = l.start(e)
		l.mu.Unlock()
		return
	default:
		e.err = err
		e.retryAt = l.Now().Add(min(l.RetryFailed<<min(e.failures, 20), maxRetryFailed))
		e.failures++
		l.Logger.Warn("an image could not be fetched", slog.String("ref", f.ref), slog.Any("error", err))
	}
	var waiting []string
	if !l.closed {
		for user := range e.users {
			waiting = append(waiting, user)
		}
	}
	l.mu.Unlock()
	for _, user := range waiting {
		l.Wake(user)
	}
}

// source answers where an artifact comes from, as it was described last: a signed URL may have been renewed meanwhile.
func (f *fetch) source(name string) (image.Source, bool) {
	f.library.mu.Lock()
	defer f.library.mu.Unlock()
	src, ok := artifacts(f.entry.spec)[name]
	return src, ok
}

func (f *fetch) fetch(ctx context.Context) (*record, error) {
	l := f.library
	folder := l.fetchFolder(f.ref)
	if err := makeFolder(folder, l.GID); err != nil {
		return nil, err
	}
	r := &record{Ref: f.ref, Files: map[string]stored{}}
	for _, name := range []string{kernel, initrd, rootfs} { // the small ones first
		if _, ok := f.source(name); !ok {
			continue
		}
		s, err := f.artifact(ctx, folder, name)
		if err != nil {
			return nil, describe(name, err)
		}
		r.Files[name] = s
		f.whole += allocated(filepath.Join(folder, name))
	}
	var err error
	if r.Format, r.VirtualBytes, err = l.probe(ctx, filepath.Join(folder, rootfs)); err != nil {
		return nil, describe(rootfs, err)
	}
	if err := f.place(folder, r); err != nil {
		return nil, withoutPath(err)
	}
	l.Room.Hold(roomKey(f.ref), f.whole)
	return r, nil
}

// describe names the artifact that an error is about.
func describe(name string, err error) error { return fmt.Errorf("%s: %w", name, err) }

func makeFolder(path string, gid int) error {
	if err := os.Mkdir(path, 0o750); err != nil && !errors.Is(err, os.ErrExist) {
		return withoutPath(err)
	}
	if err := os.Chmod(path, 0o750); err != nil { // Mkdir applies the umask.
		return withoutPath(err)
	}
	if os.Geteuid() != 0 {
		return nil
	}
	return withoutPath(os.Chown(path, 0, gid))
}

// place moves the image's folder to where it is found.
func (f *fetch) place(folder string, r *record) error {
	l := f.library
	entries, err := os.ReadDir(folder)
	if err != nil {
		return err
	}
	for _, e := range entries {
		if _, ok := r.Files[e.Name()]; !ok {
			err = errors.Join(err, os.Remove(filepath.Join(folder, e.Name())))
		}
	}
	if err = errors.Join(err, r.write(folder, l.GID)); err != nil {
		return err
	}
	to := l.folder(f.ref)
	if _, err := os.Lstat(to); err == nil { // a damaged one; machines that have it open keep it
		trash, err := l.away(to)
		if err = errors.Join(err, os.RemoveAll(trash)); err != nil {
			return err
		}
	}
	if err := os.Rename(folder, to); err != nil {
		return err
	}
	return syncFolder(l.Dir)
}

// artifact answers one verified artifact in the folder, fetching it unless an earlier run has.
func (f *fetch) artifact(ctx context.Context, folder, name string) (stored, error) {
	src, _ := f.source(name)
	path := filepath.Join(folder, name)
	if s, ok := readStored(path); ok && s.is(src.SHA256) {
		return s, nil
	}
	d := &download{fetch: f, name: name, path: path + ".part"}
	served, err := d.run(ctx)
	if err != nil {
		return stored{}, err
	}
	s, err := f.verify(ctx, name, path, d.path, served, src.SHA256)
	if errors.Is(err, image.ErrIntegrity) && d.resumed {
		// The parts may be of two different files, or the first may not have survived a loss of power.
		d.discard()
		if served, err = d.run(ctx); err != nil {
			return stored{}, err
		}
		s, err = f.verify(ctx, name, path, d.path, served, src.SHA256)
	}
	if err != nil {
		return stored{}, err
	}
	if err := writeJSON(folder, name+".json", s, f.library.GID); err != nil {
		return stored{}, withoutPath(err)
	}
	d.discard()
	return s, nil
}

func readStored(path string) (stored, bool) {
	data, err := os.ReadFile(path + ".json")
	if err != nil {
		return stored{}, false
	}
	var s stored
	if err := json.Unmarshal(data, &s); err != nil {
		return stored{}, false
	}
	info, err := os.Stat(path)
	return s, err == nil && info.Size() == s.Bytes
}

// verify makes the artifact at path of what was downloaded to part.
func (f *fetch) verify(ctx context.Context, name, path, part, served, want string) (stored, error) {
	file, err := os.Open(part)
	if err != nil {
		return stored{}, withoutPath(err)
	}
	defer file.Close()
	first := make([]byte, 64)
	n, err := file.ReadAt(first, 0)
	if err != nil && !errors.Is(err, io.EOF) {
		return stored{}, withoutPath(err)
	}
	first = first[:n]
	// A compressed initrd is what a kernel expects: it stays as it is unless its plain form was promised.
	if !compressed(first) || name == initrd && served == want {
		if served != want {
			return stored{}, mismatch(served, want)
		}
		return f.keep(path, part, served)
	}
	size, plain, err := f.expand(ctx, name, file, path)
	if err != nil {
		return stored{}, err
	}
	if served != want && plain != want {
		return stored{}, mismatch(served, want)
	}
	return stored{Bytes: size, Served: served, Plain: plain}, nil
}

func mismatch(got, want string) error {
	return fmt.Errorf("%w: the SHA-256 is %s, and not %s", image.ErrIntegrity, got, want)
}

// keep takes the download itself as the artifact.
func (f *fetch) keep(path, part, digest string) (stored, error) {
	file, err := os.OpenFile(part, os.O_RDWR, 0)
	if err != nil {
		return stored{}, withoutPath(err)
	}
	info, err := file.Stat()
	if err = errors.Join(err, publish(file, f.library.GID), file.Sync(), file.Close()); err != nil {
		return stored{}, withoutPath(err)
	}
	if err := os.Rename(part, path); err != nil {
		return stored{}, withoutPath(err)
	}
	return stored{Bytes: info.Size(), Served: digest, Plain: digest}, nil
}

// limit is the most that an artifact may have.
func (l *Library) limit(name string) int64 {
	if name == rootfs {
		return l.MaxBytes
	}
	return min(maxBootBytes, l.MaxBytes)
}

func tooLong(limit int64) error {
	return fmt.Errorf("%w: it has more than the %d MiB that this host takes", image.ErrIntegrity, limit>>20)
}

// foreign are formats that a raw disk might be taken for.
var foreign = []struct{ name, magic string }{
	{"xz", "\xfd7zXZ\x00"}, {"bzip2", "BZh"}, {"lz4", "\x04\x22\x4d\x18"}, {"zip", "PK\x03\x04"},
	{"VMDK", "KDMV"}, {"VMDK", "# Disk DescriptorFile"}, {"VHDX", "vhdxfile"}, {"VHD", "conectix"}, {"VDI", "<<< "},
	{"QED", "QED\x00"}, {"LUKS", "LUKS\xba\xbe"},
}

// probe answers the disk's format and size, or why it is none that a VM may start from.
func (l *Library) probe(ctx context.Context, path string) (image.Format, int64, error) {
	first := make([]byte, 64<<10)
	file, err := os.Open(path)
	if err != nil {
		return "", 0, withoutPath(err)
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return "", 0, withoutPath(err)
	}
	n, err := file.ReadAt(first, 0)
	if err != nil && !errors.Is(err, io.EOF) {
		return "", 0, withoutPath(err)
	}
	first = first[:n]
	if !qcow2.IsQCOW2(first) {
		for _, f := range foreign {
			if bytes.HasPrefix(first, []byte(f.magic)) {
				return "", 0, fmt.Errorf("%w: it is in the format %s, and must be raw or qcow2, as it is or compressed with zstd or gzip", image.ErrIntegrity, f.name)
			}
		}
		return image.Raw, (info.Size() + 511) &^ 511, nil
	}
	h, err := qcow2.Parse(first)
	if err != nil {
		return "", 0, fmt.Errorf("%w: %w", image.ErrIntegrity, err)
	}
	if reason, ok := h.Standalone(info.Size()); !ok {
		return "", 0, fmt.Errorf("%w: the qcow2 file %s", image.ErrIntegrity, reason)
	}
	if err := l.Tool.Check(ctx, qcow2.As{UID: nobody, GID: l.GID}, path); err != nil {
		if errors.Is(err, qcow2.ErrFormat) {
			err = fmt.Errorf("%w: %w", image.ErrIntegrity, err)
		}
		return "", 0, err
	}
	return image.QCOW2, h.Bytes, nil
}

// nobody is the user without rights.
const nobody = 65534
