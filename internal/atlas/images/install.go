package images

import (
	"crypto/sha256"
	"fmt"
	"sync"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// blankFile describes [atlas.BlankDisk], which hosts can download although no image has it.
var blankFile = sync.OnceValue(func() atlasv1.File {
	disk := atlas.BlankDisk()
	return atlasv1.File{SHA256: fmt.Sprintf("%x", sha256.Sum256(disk)), SizeBytes: int64(len(disk))}
})

// Blank returns the content of a disk without data.
func Blank(boot atlasv1.Boot) atlasv1.Content {
	return atlasv1.Content{Boot: boot, Files: map[string]atlasv1.File{atlasv1.FileRootFS: blankFile()}}
}

// checkEjected returns a conflict if the named image is in a CD drive.
func checkEjected(r store.Reader, name string) error {
	vms, err := atlas.FindVMs(r, atlas.BySpec, atlas.Reference("cdroms", name))
	if len(vms) == 0 {
		return err
	}
	users := atlas.VMUsers(vms)
	return rest.InUse(users, "image %q is in a CD drive of %s; eject it first", name, atlas.DescribeUsers(users))
}
