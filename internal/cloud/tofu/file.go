package tofu

import (
	"encoding/json"
	"fmt"
	"os"
	"time"

	"freehold.dev/freehold/internal/kernel/atomicfile"
)

// replaceFile replaces a file atomically but without fsync. Use it only for files that a later run
// regenerates.
func replaceFile(path string, data []byte) error {
	if err := os.WriteFile(path+".new", data, 0o600); err != nil {
		return err
	}
	return os.Rename(path+".new", path)
}

func writeJSON(path string, v any) error {
	raw, err := json.Marshal(v)
	if err != nil {
		return fmt.Errorf("encode %s: %w", path, err)
	}
	return atomicfile.Write(path, raw, 0o600)
}

func modTime(e os.DirEntry) time.Time {
	info, err := e.Info()
	if err != nil {
		return time.Time{}
	}
	return info.ModTime()
}
