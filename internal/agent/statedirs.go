package agent

import (
	"fmt"
	"os"
	"path/filepath"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/fspath"
)

// stateDirs manages the state directories of the streams.
type stateDirs struct {
	// root is absolute.
	root string
}

func newStateDirs(c *Config) (*stateDirs, error) {
	data, err := fspath.Abs(c.Data)
	if err != nil {
		return nil, fmt.Errorf("--data: %w", err)
	}
	return &stateDirs{root: filepath.Join(data, "state")}, nil
}

// path returns the state directory of a stream, whose ID must match validStream.
func (s *stateDirs) path(stream string) string { return filepath.Join(s.root, stream) }

// create durably creates the stream's state directory, unless it exists.
func (s *stateDirs) create(stream string) error {
	if stream == hubv1.NodeConfig {
		return nil
	}
	if err := os.MkdirAll(s.path(stream), 0o700); err != nil {
		return fmt.Errorf("create the state directory: %w", err)
	}
	for _, parent := range []string{s.root, filepath.Dir(s.root)} {
		if err := atomicfile.SyncDir(parent); err != nil {
			return fmt.Errorf("create the state directory: %w", err)
		}
	}
	return nil
}
