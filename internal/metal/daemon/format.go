package daemon

import (
	"errors"
	"io/fs"
	"os"

	"freehold.dev/freehold/internal/kernel/dirformat"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/metal/membership"
)

// baseDirFormat covers the database, the membership, the image records and the runtime files of VMs.
// Increment its version with any change that another version of metald could misread.
var baseDirFormat = dirformat.Format{
	Program:   "metald",
	Version:   3,
	HasState:  hasState,
	StartOver: "use that metald to delete the VMs and then move the directory away",
}

// hasState reports whether baseDir has database files, a region membership, VMs, snapshots or images.
// Certificates, keys, empty mount points and the files of other programs do not count.
func hasState(baseDir string) (bool, error) {
	database := databasePath(baseDir)
	for _, path := range []string{database, database + "-wal", database + ".revision", membership.In(baseDir).RecordPath()} {
		_, err := os.Stat(path)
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
