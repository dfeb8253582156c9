package blob

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/diskspace"
)

// Dir is a [Store] in the named directory, which it creates when needed. It refuses data that
// would leave less free space than [diskspace.Usage.Floor].
type Dir string

const partialSuffix = ".partial"

// paths returns the file of a blob and the temporary file that Put writes first. The temporary name is
// fixed, so that repeated crashes leave at most one such file for each key.
func (d Dir) paths(key string) (file, partial string, err error) {
	file = filepath.Join(string(d), filepath.FromSlash(key))
	partial = filepath.Join(filepath.Dir(file), "."+filepath.Base(file)+partialSuffix)
	return file, partial, checkKey(key)
}

// Put implements [Store].
func (d Dir) Put(ctx context.Context, key string, r io.Reader) error {
	file, partial, err := d.paths(key)
	if err != nil {
		return err
	}
	if err := createDir(filepath.Dir(file)); err != nil {
		return fmt.Errorf("create directory of blob %s: %w", key, err)
	}
	f, err := os.OpenFile(partial, os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return fmt.Errorf("create blob %s: %w", key, err)
	}
	defer func() { _ = os.Remove(partial) }()
	check := func(size int64) error { return diskspace.Check(partial, size) }
	if _, err = io.Copy(f, diskspace.Guard(r, check)); err == nil {
		err = f.Sync()
	}
	if err := errors.Join(err, f.Close(), ctx.Err()); err != nil {
		return err
	}
	if err := os.Rename(partial, file); err != nil {
		return fmt.Errorf("commit blob %s: %w", key, err)
	}
	return atomicfile.SyncDir(filepath.Dir(file))
}

// CheckSpace implements [Store].
func (d Dir) CheckSpace(size int64) error { return diskspace.Check(string(d), size) }

// createDir is like [os.MkdirAll], but durable.
func createDir(dir string) error {
	if _, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := createDir(filepath.Dir(dir)); err != nil {
		return err
	}
	if err := os.Mkdir(dir, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	return atomicfile.SyncDir(filepath.Dir(dir))
}

// Get implements [Store].
func (d Dir) Get(_ context.Context, key string) (io.ReadCloser, error) {
	file, _, err := d.paths(key)
	if err != nil {
		return nil, err
	}
	f, err := os.Open(file)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%w: %s", ErrNotFound, key)
	}
	if err != nil {
		return nil, err
	}
	return f, nil
}

// Move implements [Store].
func (d Dir) Move(_ context.Context, from, to string) error {
	source, _, errFrom := d.paths(from)
	target, _, errTo := d.paths(to)
	if err := errors.Join(errFrom, errTo); err != nil {
		return err
	}
	if err := createDir(filepath.Dir(target)); err != nil {
		return fmt.Errorf("create directory of blob %s: %w", to, err)
	}
	if err := os.Rename(source, target); err != nil {
		return fmt.Errorf("move blob %s: %w", from, err)
	}
	return errors.Join(atomicfile.SyncDir(filepath.Dir(target)), atomicfile.SyncDir(filepath.Dir(source)))
}

// Delete implements [Store].
func (d Dir) Delete(_ context.Context, key string) error {
	file, partial, err := d.paths(key)
	if err != nil {
		return err
	}
	return errors.Join(
		ignoreMissing(os.Remove(partial)),
		ignoreMissing(os.Remove(file)),
		ignoreMissing(atomicfile.SyncDir(filepath.Dir(file))),
	)
}

// List implements [Store].
func (d Dir) List(_ context.Context, dir string) (keys []string, err error) {
	path, _, err := d.paths(dir)
	if err != nil {
		return nil, err
	}
	entries, err := os.ReadDir(path)
	for _, e := range entries {
		if !e.IsDir() && !strings.HasPrefix(e.Name(), ".") {
			keys = append(keys, dir+"/"+e.Name())
		}
	}
	return keys, ignoreMissing(err)
}

// Scan implements [Store].
func (d Dir) Scan(ctx context.Context, dir string, visit func(string, Kind)) error {
	path, _, err := d.paths(dir)
	if err != nil {
		return err
	}
	f, err := os.Open(path)
	if err != nil {
		return ignoreMissing(err)
	}
	defer f.Close()
	for ctx.Err() == nil {
		entries, err := f.ReadDir(1000)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return fmt.Errorf("list blobs in %s: %w", dir, err)
		}
		for _, e := range entries {
			name, hidden := strings.CutPrefix(e.Name(), ".")
			switch {
			case !hidden && e.IsDir():
				visit(name, Directory)
			case !hidden:
				visit(name, Complete)
			case strings.HasSuffix(name, partialSuffix):
				visit(strings.TrimSuffix(name, partialSuffix), Partial)
			}
		}
	}
	return ctx.Err()
}

func ignoreMissing(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}
