package daemon

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/fspath"
)

const (
	// formatFile holds the format version of the base directory. It is separate from the database
	// because even reading a SQLite database can create and change files.
	formatFile = "format"

	// currentFormat covers the database records, the image records and the runtime files of VMs.
	// Increment it with any change that another version of metald could misread.
	currentFormat = 2
	// unmarkedFormat is the version of a directory that has state but no format file.
	unmarkedFormat = 1
	// uninitialized stands for a directory that has neither state nor a format file.
	uninitialized = 0
)

// checkFormat returns an error unless baseDir has the current format, is uninitialized or does not
// exist. It changes nothing. Call it before using anything in the directory.
func checkFormat(baseDir string) error {
	found, err := readFormat(baseDir)
	if err != nil {
		return fmt.Errorf("read the format version of %s: %w", baseDir, err)
	}
	if found == currentFormat || found == uninitialized {
		return nil
	}
	remedy := "upgrade metald"
	if found < currentFormat {
		remedy = "keep using the metald that wrote it, or use that metald to delete the VMs and then move the directory away"
	}
	return fmt.Errorf("%s has format version %d, but this metald supports only version %d and has changed nothing; %s",
		baseDir, found, currentFormat, remedy)
}

// ensureFormat is like checkFormat, but also writes the format file of an uninitialized directory.
// Call it before creating any state, so that a crash cannot leave state without a format file.
func ensureFormat(baseDir string) error {
	if err := checkFormat(baseDir); err != nil {
		return err
	}
	path := filepath.Join(baseDir, formatFile)
	if _, err := os.Stat(path); err == nil {
		return nil
	}
	if err := atomicfile.Write(path, fmt.Appendln(nil, currentFormat), 0o644); err != nil {
		return fmt.Errorf("write the format version: %w", err)
	}
	return nil
}

func readFormat(baseDir string) (int, error) {
	// Look for state first. In the other order, a daemon that initializes the directory between the
	// two steps would seem to have left state without a format file.
	used, err := hasState(baseDir)
	if err != nil {
		return 0, err
	}
	data, err := os.ReadFile(filepath.Join(baseDir, formatFile))
	switch {
	case errors.Is(err, fs.ErrNotExist) && used:
		return unmarkedFormat, nil
	case errors.Is(err, fs.ErrNotExist):
		return uninitialized, nil
	case err != nil:
		return 0, err
	}
	version, err := strconv.Atoi(strings.TrimSpace(string(data)))
	if err != nil || version < 1 {
		return 0, fmt.Errorf("the file %q contains %.20q instead of a version number; restore it from a backup", formatFile, data)
	}
	return version, nil
}

// hasState reports whether baseDir has database files, VMs, snapshots or images. Credentials, empty
// mount points and the files of other programs do not count.
func hasState(baseDir string) (bool, error) {
	for _, suffix := range []string{"", "-wal", ".revision"} {
		_, err := os.Stat(databasePath(baseDir) + suffix)
		if err == nil {
			return true, nil
		}
		if !errors.Is(err, fs.ErrNotExist) {
			return false, err
		}
	}
	images, err := fspath.Glob(baseDir, "images/*/image.json")
	if err != nil {
		return false, err
	}
	return len(images) > 0 || hasVMsOrSnapshots(baseDir), nil
}
