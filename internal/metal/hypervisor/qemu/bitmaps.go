package qemu

import (
	"fmt"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/kernel/extent"
)

// Each view starts a dirty bitmap on each disk's active layer. A bitmap is never stored, disabled or cleared, so
// one that exists has seen every write. A restart, migration, reattachment or new overlay leaves a disk without
// bitmaps, and its next view is complete.

const (
	bitmapPrefix = "since/"
	// maxBitmaps limits the bitmaps of a disk. Each takes 2 MiB of memory per TiB.
	maxBitmaps = 4
)

type bitmapInfo struct {
	Name string `json:"name"`
}

// bitmapName includes the size of the disk, so that a disk that has grown is read completely.
func bitmapName(view string, bytes int64) string {
	return fmt.Sprintf("%s%s/%d", bitmapPrefix, view, bytes)
}

func (n nodeInfo) hasBitmap(name string) bool { return slices.Contains(n.Bitmaps, bitmapInfo{name}) }

// trackChanges returns the commands that start the bitmap next and remove those older than since. The oldest
// bitmap is thus that of the last stored view, and is kept however many views fail or serve other purposes.
func (n nodeInfo) trackChanges(next, since string) []command {
	keep := n.Bitmaps
	if i := slices.Index(keep, bitmapInfo{since}); i >= 0 {
		keep = keep[:i+1]
	}
	keep = slices.DeleteFunc(slices.Clone(keep), bitmapInfo.isForeign)
	if len(keep) >= maxBitmaps {
		keep = slices.Delete(keep, maxBitmaps-2, len(keep)-1)
	}
	commands := n.removeBitmapsExcept(append(keep, bitmapInfo{next}))
	if !n.hasBitmap(next) { // that of an interrupted attempt covers more, which is safe
		commands = append(commands, command{"block-dirty-bitmap-add", object{"node": n.Name, "name": next, "granularity": extent.BlockSize}})
	}
	return commands
}

func (b bitmapInfo) isForeign() bool { return !strings.HasPrefix(b.Name, bitmapPrefix) }

func (n nodeInfo) removeBitmapsExcept(keep []bitmapInfo) (commands []command) {
	for _, b := range n.Bitmaps {
		if !b.isForeign() && !slices.Contains(keep, b) {
			commands = append(commands, command{"block-dirty-bitmap-remove", object{"node": n.Name, "name": b.Name}})
		}
	}
	return commands
}
