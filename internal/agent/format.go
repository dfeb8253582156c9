package agent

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

const (
	// formatVersion is the version of the data directory's layout and stored records. Increase it
	// with any change that another version of the agent would misread.
	formatVersion = 2
	// formatName is the file that holds the version. It is separate from the database, because
	// opening the database modifies the directory.
	formatName = "format"
)

// FormatError means that an incompatible version of the agent wrote the data directory.
type FormatError struct {
	Dir     string
	Version int
}

func (e *FormatError) Error() string {
	age := "an older"
	if e.Version > formatVersion {
		age = "a newer"
	}
	return fmt.Sprintf("data directory %s was written by %s freehold-agent (format %d; this agent reads only format %d) and was not changed: "+
		"use that version, or move the directory aside, which stops its streams, and enroll the node again",
		e.Dir, age, e.Version, formatVersion)
}

// checkFormat returns a [*FormatError] unless the data directory is new or has the current format.
// It writes nothing.
func (c *Config) checkFormat() (isNew bool, err error) {
	// Look for state first. If another process is initializing the directory, it writes the format
	// file before any state.
	hasState := exists(c.database()) || exists(c.runs())
	path := filepath.Join(c.Data, formatName)
	text, err := os.ReadFile(path)
	switch {
	case errors.Is(err, fs.ErrNotExist) && hasState:
		return false, &FormatError{Dir: c.Data, Version: 1} // format 1 has no such file
	case errors.Is(err, fs.ErrNotExist):
		return true, nil
	case err != nil:
		return false, fmt.Errorf("read the format of the data directory: %w", err)
	}
	version, err := strconv.Atoi(strings.TrimSpace(string(text)))
	if err != nil {
		return false, fmt.Errorf("%s contains %.20q instead of a format version: move the directory aside and enroll the node again", path, text)
	}
	if version != formatVersion {
		return false, &FormatError{Dir: c.Data, Version: version}
	}
	return false, nil
}

// initDataDir creates the data directory, or checks the format of an existing one. It must be called
// before any state is written, so that a crash cannot leave state without a format file.
func (c *Config) initDataDir() error {
	if err := os.MkdirAll(c.Data, 0o700); err != nil {
		return fmt.Errorf("--data: %w", err)
	}
	isNew, err := c.checkFormat()
	if err != nil || !isNew {
		return err
	}
	if err := atomicfile.Write(filepath.Join(c.Data, formatName), fmt.Appendln(nil, formatVersion), 0o600); err != nil {
		return fmt.Errorf("initialize data directory %s: %w", c.Data, err)
	}
	return nil
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}
