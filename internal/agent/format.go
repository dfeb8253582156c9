package agent

import (
	"fmt"
	"os"
	"slices"

	"freehold.dev/freehold/internal/kernel/dirformat"
)

// dataFormat covers the data directory's layout and stored records. Increment its version with any
// change that another version of the agent would misread.
var dataFormat = dirformat.Format{
	Program:   "freehold-agent",
	Version:   4,
	HasState:  hasState,
	StartOver: "move the directory aside, which stops its streams, and enroll the node again",
}

// hasState reports whether dir has a database or the files of a stream.
func hasState(dir string) (bool, error) {
	c := Config{Data: dir}
	if _, err := os.Stat(c.database()); err == nil {
		return true, nil
	}
	runs, _ := os.ReadDir(c.runs()) // an unreadable directory fails when it is used
	return slices.ContainsFunc(runs, func(e os.DirEntry) bool { return e.Name() != "lost+found" }), nil
}

// initDataDir creates the data directory, or checks the format of an existing one.
func (c *Config) initDataDir() error {
	if err := os.MkdirAll(c.Data, 0o700); err != nil {
		return fmt.Errorf("--data: %w", err)
	}
	return dataFormat.Ensure(c.Data)
}
