package daemon

import (
	"errors"
	"io/fs"
	"os"

	"freehold.dev/freehold/internal/kernel/dirformat"
	"freehold.dev/freehold/internal/kernel/fspath"
)

// baseDirFormat covers the database records, the image records and the runtime files of VMs.
// Increment its version with any change that another version of metald could misread.
var baseDirFormat = dirformat.Format{
	Program:   "metald",
	Version:   2,
	HasState:  hasState,
	StartOver: "use that metald to delete the VMs and then move the directory away",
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
