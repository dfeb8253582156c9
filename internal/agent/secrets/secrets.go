// Package secrets resolves ${secret:name} references from files or environment variables on the
// node. The values are never sent to the hub.
package secrets

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	hubv1 "freehold.dev/freehold/api/hub"
)

// Store looks up a node's secrets.
type Store struct {
	// Dir contains one file per secret. Symbolic links are followed.
	Dir string
	// Environment, if set, looks up FREEHOLD_SECRET_<NAME> for secrets that have no file.
	Environment func(name string) (string, bool)
}

// MaxSize is the maximum size of a secret file in bytes.
const MaxSize = hubv1.MaxSecretSize

// ErrNotFound means that no source has the secret.
var ErrNotFound = errors.New("does not exist")

func validName(name string) bool { return hubv1.KindSecret.ValidateName(name) == nil }

// Get returns a secret's value. One trailing newline is trimmed from a file.
func (s Store) Get(name string) (string, error) {
	if !validName(name) {
		return "", fmt.Errorf("invalid secret name %q", name)
	}
	value, err := s.fromFile(filepath.Join(s.Dir, name))
	if !errors.Is(err, fs.ErrNotExist) {
		return value, err
	}
	variable := Variable(name)
	if s.Environment != nil {
		if value, found := s.Environment(variable); found {
			return value, nil
		}
		return "", fmt.Errorf("file %s %w and %s is not set", filepath.Join(s.Dir, name), ErrNotFound, variable)
	}
	return "", fmt.Errorf("file %s %w", filepath.Join(s.Dir, name), ErrNotFound)
}

// Variable returns a secret's environment variable: "db.password" becomes
// FREEHOLD_SECRET_DB_PASSWORD.
func Variable(name string) string {
	return "FREEHOLD_SECRET_" + strings.ToUpper(strings.NewReplacer(".", "_", "-", "_").Replace(name))
}

func (s Store) fromFile(path string) (string, error) {
	// Without O_NONBLOCK, opening a named pipe would wait for a writer.
	f, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return "", err
	}
	defer func() { _ = f.Close() }()
	info, err := f.Stat()
	switch {
	case err != nil:
		return "", err
	case !info.Mode().IsRegular():
		return "", fmt.Errorf("%s is not a regular file", path)
	case info.Mode().Perm()&0o026 != 0: // writable by the group, or readable or writable by others
		return "", fmt.Errorf("%s has mode %04o, but must be readable only by its owner and group, and writable only by its owner: "+
			"run chmod 600 or chmod 440 on it", path, info.Mode().Perm())
	case info.Size() > MaxSize:
		return "", fmt.Errorf("%s is larger than %d bytes", path, MaxSize)
	}
	raw, err := io.ReadAll(io.LimitReader(f, MaxSize))
	return strings.TrimSuffix(string(raw), "\n"), err
}
