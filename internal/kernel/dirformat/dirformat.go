// Package dirformat records the format version of a data directory, so that a program can refuse a
// directory that it would misread. The version is in a file of its own, because even reading a
// SQLite database can create and change files.
package dirformat

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"freehold.dev/freehold/internal/kernel/atomicfile"
)

// File is the name of the file that holds the version.
const File = "format"

// unmarked is the version of a directory that has state but no [File].
const unmarked = 1

// Format describes the directories that a program supports. All fields are required.
type Format struct {
	// Program is the program's name in error messages.
	Program string
	Version int
	// HasState reports whether the program has used dir. Files that an operator may have prepared,
	// such as empty mount points, must not count.
	HasState func(dir string) (bool, error)
	// StartOver explains how to replace a directory that has an older version.
	StartOver string
}

// Check returns an error unless dir has the supported version, is unused or does not exist. It
// changes nothing. Call it before using anything in dir.
func (f Format) Check(dir string) error {
	found, err := f.read(dir)
	if err != nil {
		return fmt.Errorf("read the format version of %s: %w", dir, err)
	}
	if found == f.Version {
		return nil
	}
	remedy := "upgrade " + f.Program
	if found < f.Version {
		remedy = fmt.Sprintf("keep using the %s that wrote it, or %s", f.Program, f.StartOver)
	}
	return fmt.Errorf("%s has format version %d, but this %s supports only version %d and has changed nothing; %s",
		dir, found, f.Program, f.Version, remedy)
}

// Ensure is like [Format.Check], but also records the version in an unused directory, which must
// exist. Call it before creating any state, so that a crash cannot leave state without a version.
func (f Format) Ensure(dir string) error {
	if err := f.Check(dir); err != nil {
		return err
	}
	path := filepath.Join(dir, File)
	if _, err := os.Stat(path); err == nil {
		return nil
	}
	if err := atomicfile.Write(path, fmt.Appendln(nil, f.Version), 0o600); err != nil {
		return fmt.Errorf("write the format version of %s: %w", dir, err)
	}
	return nil
}

// read returns the version of dir, or the supported version if dir is unused.
func (f Format) read(dir string) (int, error) {
	// Look for state first. In the other order, a process that initializes the directory between the
	// two steps would seem to have left state without a version.
	used, err := f.HasState(dir)
	if err != nil {
		return 0, err
	}
	data, err := os.ReadFile(filepath.Join(dir, File))
	switch {
	case errors.Is(err, fs.ErrNotExist) && used:
		return unmarked, nil
	case errors.Is(err, fs.ErrNotExist):
		return f.Version, nil
	case err != nil:
		return 0, err
	}
	version, err := strconv.Atoi(strings.TrimSpace(string(data)))
	if err != nil || version < 1 {
		return 0, fmt.Errorf("the file %q contains %.20q instead of a version number; restore it from a copy", File, data)
	}
	return version, nil
}
