package shared

import (
	"crypto/rand"
	"slices"
	"strconv"
	"strings"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/metal/vm"
)

// The prefixes of the names of images and snapshots, which the package comment describes.
const (
	diskPrefix     = metalv1.DiskImagePrefix
	snapshotPrefix = "point."
	preparedPrefix = "next."
	// newImage starts the name of a disk that is being created or copied.
	newImage = preparedPrefix + "new"
)

// numberOf returns the number that follows prefix in name, or -1.
func numberOf(name, prefix string) int {
	digits, found := strings.CutPrefix(name, prefix)
	n, err := strconv.Atoi(digits)
	if !found || err != nil {
		return -1
	}
	return n
}

func snapshotName(number int) string { return snapshotPrefix + strconv.Itoa(number) }

func preparedImage(disk vm.SharedDisk, restoreUID string) ceph.Ref {
	return ceph.Ref{Namespace: disk.Namespace, Image: preparedPrefix + restoreUID}
}

// temporaryImage returns a new name for an image that becomes target once it is complete. A writer that was killed
// can thus damage nothing with its late writes.
func temporaryImage(target ceph.Ref) ceph.Ref {
	target.Image += "." + rand.Text()
	return target
}

// layout has the images and snapshots of a namespace.
type layout []ceph.Image

// active returns the image that is the disk, if there is one.
func (l layout) active() (active ceph.Image, found bool) {
	for _, image := range l {
		if image.Snapshot == "" && numberOf(image.Image, diskPrefix) > numberOf(active.Image, diskPrefix) {
			active = image
		}
	}
	return active, active.Image != ""
}

// successor returns the name that makes an image the disk.
func (l layout) successor(namespace string) ceph.Ref {
	active, _ := l.active()
	return successorOf(ceph.Ref{Namespace: namespace, Image: active.Image})
}

func successorOf(r ceph.Ref) ceph.Ref {
	r.Image = diskPrefix + strconv.Itoa(numberOf(r.Image, diskPrefix)+1)
	return r
}

func (l layout) has(r ceph.Ref) bool {
	return slices.ContainsFunc(l, func(image ceph.Image) bool { return image.Ref == r })
}

func (l layout) snapshot(number int) (ceph.Image, bool) {
	for _, image := range l {
		if image.Snapshot == snapshotName(number) {
			return image, true
		}
	}
	return ceph.Image{}, false
}

// needs is what a VM's record requires of one namespace, besides the disk.
type needs struct {
	snapshots []string
	// prepared is the name of the image of an unfinished restore, or empty.
	prepared string
}

// garbage is what to do, in this order, so that a namespace holds no data that is not needed.
type garbage struct {
	// snapshots are removed.
	snapshots []ceph.Ref
	// clones are flattened, because they keep the data of a snapshot that has been or will be deleted.
	clones []ceph.Ref
	// images are removed.
	images []ceph.Ref
}

// garbage compares the layout with what is needed. It leaves alone whatever this package has not created.
func (l layout) garbage(n needs) (g garbage) {
	active, found := l.active()
	if !found || active.Unreadable {
		return g // the operator may need the rest to repair the disk
	}
	kept := map[string]bool{active.Image: true}
	for _, image := range l {
		if image.Snapshot == "" {
			continue
		}
		isForeign := numberOf(image.Snapshot, snapshotPrefix) < 0
		if isForeign || slices.Contains(n.snapshots, image.Snapshot) {
			kept[image.Image] = true
		} else {
			g.snapshots = append(g.snapshots, image.Ref)
		}
	}
	for _, image := range l {
		isOurs := numberOf(image.Image, diskPrefix) >= 0 || strings.HasPrefix(image.Image, preparedPrefix)
		isPending := n.prepared != "" && strings.HasPrefix(image.Image, n.prepared)
		outlivesParent := image.Parent.Namespace == image.Namespace && !slices.Contains(n.snapshots, image.Parent.Snapshot)
		switch {
		case image.Snapshot != "" || !isOurs || isPending:
		case !kept[image.Image]:
			g.images = append(g.images, image.Ref)
		case outlivesParent:
			g.clones = append(g.clones, image.Ref)
		}
	}
	return g
}
