package library

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
)

// Export returns the paths of the cached files that have the spec's digests, which another host can
// therefore verify. It returns nothing if the image is not cached.
func (l *Library) Export(spec metalv1.ImageSpec) (paths []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	spec = image.Canonical(spec)
	e := l.entries[spec.Ref]
	if e == nil || e.record == nil || !e.record.matches(spec) || e.record.check(l.dir(spec.Ref)) != nil {
		return nil
	}
	sources := image.Sources(spec)
	for _, name := range slices.Sorted(maps.Keys(sources)) {
		path := filepath.Join(l.dir(spec.Ref), name)
		if sources[name].SHA256 != e.record.Files[name].ContentSHA256 {
			path += originalSuffix
		}
		if _, err := os.Stat(path); err == nil {
			paths = append(paths, path)
		}
	}
	return paths
}

// Import takes the files that another host exported to dir as complete downloads. They are not
// trusted: Ensure verifies them, and uses the URL of any that is missing or wrong. The caller must
// not write to them afterward. Their names start with prefix.
//
// Import returns image.ErrConflict, or image.ErrFetching during a download.
func (l *Library) Import(spec metalv1.ImageSpec, dir, prefix string) error {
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
	e.clearFailure()
	to := l.fetchDir(spec.Ref)
	if err := fsutil.EnsureDir(to, 0o750, l.GID); err != nil {
		return fmt.Errorf("create download directory: %w", err)
	}
	for name, source := range image.Sources(e.spec) {
		for _, from := range []string{filepath.Join(dir, prefix+name), filepath.Join(dir, prefix+name+originalSuffix)} {
			info, err := os.Stat(from)
			if errors.Is(err, os.ErrNotExist) {
				continue
			}
			// Link instead of renaming, so that an interrupted import can be repeated.
			part := filepath.Join(to, name+partSuffix)
			if err := errors.Join(err, fsutil.Remove(part), os.Link(from, part)); err != nil {
				return fmt.Errorf("link imported %s: %w", name, fsutil.StripPath(err))
			}
			if err := writeJSON(to, name+partSuffix+".json", resumeInfo{SHA256: source.SHA256, Total: info.Size()}, l.GID); err != nil {
				return fmt.Errorf("record imported %s: %w", name, fsutil.StripPath(err))
			}
		}
	}
	return nil
}
