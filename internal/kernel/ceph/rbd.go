package ceph

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"
)

// Ref names an RBD image in the client's pool or, if Snapshot is set, one of its snapshots.
type Ref struct {
	Namespace string `json:"pool_namespace"`
	Image     string `json:"image"`
	Snapshot  string `json:"snapshot"`
}

// At returns the named snapshot of the image.
func (r Ref) At(snapshot string) Ref {
	r.Snapshot = snapshot
	return r
}

// Spec returns r in the notation of the rbd command.
func (c Client) Spec(r Ref) string {
	return strings.TrimSuffix(c.Pool+"/"+r.Namespace+"/"+r.Image+"@"+r.Snapshot, "@")
}

// Image describes an image or a snapshot.
type Image struct {
	Ref
	Bytes int64 `json:"size"`
	// Parent is the snapshot that the image is a clone of, or zero. A deleted snapshot has a random name.
	Parent Ref `json:"parent"`
	// Unreadable is set for an image of which only the name is known, for example because its removal was interrupted.
	Unreadable bool `json:"-"`
}

// List returns the images of a namespace and their snapshots.
func (c Client) List(ctx context.Context, namespace string) ([]Image, error) {
	names, err := c.imageNames(ctx, namespace)
	if err != nil || len(names) == 0 {
		return nil, err
	}
	// The long listing omits an image that it cannot open, and fails only if that is the last one.
	var images []Image
	if err := c.rbd(ctx, &images, "ls", "--long", c.Pool+"/"+namespace); err != nil && images == nil {
		return nil, err
	}
	for _, name := range names {
		if !slices.ContainsFunc(images, func(image Image) bool { return image.Image == name }) {
			images = append(images, Image{Image: name, Unreadable: true})
		}
	}
	for i := range images {
		images[i].Namespace = namespace
	}
	return images, nil
}

// features overrides the cluster's default, because locking, sparse reads and flattening depend on these features.
const features = "--image-feature=layering,exclusive-lock,object-map,fast-diff,deep-flatten"

func sizeFlag(bytes int64) string { return fmt.Sprintf("--size=%dB", bytes) }

// Create creates an empty image. It returns ErrExists if there is one of that name.
func (c Client) Create(ctx context.Context, r Ref, bytes int64) error {
	return c.rbd(ctx, nil, "create", features, sizeFlag(bytes), c.Spec(r))
}

// Clone creates an image with the content of a snapshot, without copying it.
func (c Client) Clone(ctx context.Context, snapshot, to Ref) error {
	return c.rbd(ctx, nil, "clone", features, c.Spec(snapshot), c.Spec(to))
}

// Grow enlarges an image, even while it is in use.
func (c Client) Grow(ctx context.Context, r Ref, bytes int64) error {
	return c.rbd(ctx, nil, "resize", "--no-progress", sizeFlag(bytes), c.Spec(r))
}

// Rename renames an image within its namespace. It returns ErrExists if the name is taken.
func (c Client) Rename(ctx context.Context, from, to Ref) error {
	return c.rbd(ctx, nil, "rename", c.Spec(from), c.Spec(to))
}

// CreateSnapshot takes a snapshot. If another client is writing to the image, Ceph delegates the request to it.
func (c Client) CreateSnapshot(ctx context.Context, snapshot Ref) error {
	return c.rbd(ctx, nil, "snap", "create", "--no-progress", c.Spec(snapshot))
}

// Remove deletes a snapshot or an image, if it exists. The clones of a snapshot keep its data. It returns
// ErrBusy for an image that is open, or has snapshots or clones. Only ctx bounds it.
func (c Client) Remove(ctx context.Context, r Ref) error {
	args := []string{"rm", "--no-progress", c.Spec(r)}
	if r.Snapshot != "" {
		args = append([]string{"snap"}, args...)
	}
	return ignore(c.run(ctx, "rbd", nil, args...), ErrNotFound)
}

// Flatten copies into a clone the data that it shares with its parent, even while it is in use. Only ctx bounds it.
func (c Client) Flatten(ctx context.Context, r Ref) error {
	return c.run(ctx, "rbd", nil, "flatten", "--no-progress", c.Spec(r))
}

// Lock is held by the client that last wrote to an image, until it closes the image or another asks for the lock.
type Lock struct {
	ID     string `json:"id"`
	Locker string `json:"locker"`
	// Address has the form IP:0/NONCE.
	Address string `json:"address"`
}

// IP returns the address of the lock holder's machine. It is invalid if Address has an unknown form.
func (l Lock) IP() netip.Addr {
	address, _, _ := strings.Cut(l.Address, "/")
	parsed, _ := netip.ParseAddrPort(address)
	return parsed.Addr()
}

// Locks returns the locks of an image.
func (c Client) Locks(ctx context.Context, r Ref) (locks []Lock, err error) {
	err = c.rbd(ctx, &locks, "lock", "ls", c.Spec(r))
	return locks, err
}

// BreakLock blocklists the holder of a lock, so that none of its pending writes can land, and removes the lock.
// options are passed to rbd.
func (c Client) BreakLock(ctx context.Context, r Ref, l Lock, options ...string) error {
	args := []string{"lock", "rm", "--rbd-blocklist-on-break-lock=true", c.Spec(r), l.ID, l.Locker}
	return ignore(c.rbd(ctx, nil, append(args, options...)...), ErrNotFound)
}
