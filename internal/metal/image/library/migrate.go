package library

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
)

// Export returns the paths of a cached image's files and their SHA-256 digests, or nothing if the
// image is not cached.
func (l *Library) Export(ref string) (paths, digests []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	e := l.entries[ref]
	if e == nil || e.record == nil || e.record.check(l.dir(ref)) != nil {
		return nil, nil
	}
	for _, name := range slices.Sorted(maps.Keys(e.record.Files)) {
		paths, digests = append(paths, filepath.Join(l.dir(ref), name)), append(digests, e.record.Files[name].Plain)
	}
	return paths, digests
}

// Import supplies the files of an image from dir, so that Ensure installs it without a download.
// They must have the given digests. Those can differ from the spec's, which may describe compressed
// files that the other host no longer has.
//
// Import returns image.ErrIntegrity, image.ErrConflict, or image.ErrFetching during a download.
func (l *Library) Import(ctx context.Context, spec metalv1.ImageSpec, dir string, files []metalv1.SourceFile) error {
	records := map[string]fileRecord{}
	for name, source := range image.Sources(image.Canonical(spec)) {
		i := slices.IndexFunc(files, func(f metalv1.SourceFile) bool { return f.Name == name })
		if i < 0 {
			return fmt.Errorf("%w: the source has no %s", image.ErrIntegrity, name)
		}
		if err := l.verifyImport(ctx, filepath.Join(dir, name), files[i].SHA256); err != nil {
			return fmt.Errorf("%s: %w", name, fsutil.StripPath(err))
		}
		records[name] = fileRecord{Bytes: files[i].LengthBytes, Served: source.SHA256, Plain: files[i].SHA256}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	e, err := l.upsert(spec)
	switch {
	case err != nil:
		return err
	case e.fetch != nil:
		return image.ErrFetching
	case e.record != nil && e.record.check(l.dir(spec.Ref)) == nil:
		return nil
	}
	e.err, e.tried, e.failures = nil, nil, 0
	to := l.fetchDir(spec.Ref)
	if err := errors.Join(fsutil.StripPath(os.RemoveAll(to)), fsutil.EnsureDir(to, 0o750, l.GID)); err != nil {
		return err
	}
	for name, r := range records {
		// Link instead of renaming, so that an interrupted import can be repeated.
		if err := os.Link(filepath.Join(dir, name), filepath.Join(to, name)); err != nil {
			return fsutil.StripPath(err)
		}
		if err := writeJSON(to, name+".json", r, l.GID); err != nil {
			return fsutil.StripPath(err)
		}
	}
	return nil
}

// verifyImport checks a file's digest and makes it read-only.
func (l *Library) verifyImport(ctx context.Context, path, want string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	defer context.AfterFunc(ctx, func() { _ = f.Close() })()
	sum := sha256.New()
	if _, err := io.Copy(sum, f); err != nil {
		return err
	}
	if got := hex.EncodeToString(sum.Sum(nil)); got != want {
		return mismatch(got, want)
	}
	return errors.Join(shareReadOnly(f, l.GID), f.Sync())
}
