package shared

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/metal/vm"
)

// inspect is like use for the namespace of a disk, and also passes f its layout.
func (d *Disks) inspect(ctx context.Context, disk vm.SharedDisk, f func(ceph.Client, layout) error) error {
	return d.use(ctx, disk.Pool, disk.Namespace, func(client ceph.Client) error {
		images, err := client.List(ctx, disk.Namespace)
		if errors.Is(err, ceph.ErrNotFound) {
			return missing(disk)
		}
		if err != nil {
			return fmt.Errorf("list namespace %s: %w", disk.Namespace, err)
		}
		return f(client, images)
	})
}

// useActive is like inspect, but finds the image that is the disk.
func (d *Disks) useActive(ctx context.Context, disk vm.SharedDisk, f func(ceph.Client, ceph.Image) error) error {
	return d.inspect(ctx, disk, func(client ceph.Client, l layout) error {
		active, found := l.active()
		if !found {
			return missing(disk)
		}
		if active.Unreadable {
			return unusablef("%s is damaged: Ceph cannot open its image %s", describe(disk.Name), client.Spec(active.Ref))
		}
		return f(client, active)
	})
}

func missing(disk vm.SharedDisk) error {
	return unusablef("%s is missing in storage pool %s", describe(disk.Name), disk.Pool)
}

// describe returns the noun phrase for the disk with the given name.
func describe(name string) string {
	if name == metalv1.BootDiskName {
		return "the boot disk"
	}
	return "volume " + name
}

// Check returns nil if the host can reach all disks.
func (d *Disks) Check(ctx context.Context, disks []vm.SharedDisk) error {
	for _, disk := range disks {
		if err := d.useActive(ctx, disk, func(ceph.Client, ceph.Image) error { return nil }); err != nil {
			return err
		}
	}
	return nil
}

// Create creates an empty disk, unless the pool has that disk already.
func (d *Disks) Create(ctx context.Context, disk vm.SharedDisk) error {
	return d.inspect(ctx, disk, func(client ceph.Client, l layout) error {
		if _, found := l.active(); found {
			return nil
		}
		return create(ctx, client, l.successor(disk.Namespace), func(r ceph.Ref) error { return client.Create(ctx, r, disk.Bytes) })
	})
}

// create calls build with a temporary name, and promotes that image to target. Ceph creates an image in several
// steps, and cannot open one whose client was killed in between.
func create(ctx context.Context, client ceph.Client, target ceph.Ref, build func(ceph.Ref) error) error {
	temporary := temporaryImage(ceph.Ref{Namespace: target.Namespace, Image: newImage})
	if err := build(temporary); err != nil {
		return err
	}
	return promote(ctx, client, temporary, target)
}

// promote makes an image the disk, under the name target or a later one. An interrupted rename leaves its new
// name unusable, although no image has that name.
func promote(ctx context.Context, client ceph.Client, image, target ceph.Ref) error {
	for {
		renameErr := client.Rename(ctx, image, target)
		if !errors.Is(renameErr, ceph.ErrExists) {
			return renameErr
		}
		images, err := client.List(ctx, target.Namespace)
		if err != nil || layout(images).has(target) {
			return errors.Join(renameErr, err)
		}
		target = successorOf(target)
	}
}

// removeAttempts tries to remove the temporary images that earlier attempts to build the named one have left. Ceph
// refuses those that are open.
func removeAttempts(ctx context.Context, client ceph.Client, l layout, name string) {
	ctx, cancel := context.WithTimeout(ctx, stallTimeout)
	defer cancel()
	for _, image := range l {
		if image.Snapshot == "" && strings.HasPrefix(image.Image, name+".") {
			_ = client.Remove(ctx, image.Ref) // a failure only wastes space
		}
	}
}

// Replace makes extents the content of a detached disk, whether or not the pool has it. An interruption changes nothing.
func (d *Disks) Replace(ctx context.Context, disk vm.SharedDisk, extents extent.Seq) error {
	return d.inspect(ctx, disk, func(client ceph.Client, l layout) error {
		removeAttempts(ctx, client, l, newImage)
		return create(ctx, client, l.successor(disk.Namespace), func(r ceph.Ref) error { return d.write(ctx, client, r, disk.Bytes, extents) })
	})
}

// NextSnapshot returns a number that no snapshot of the disk has or had.
func (d *Disks) NextSnapshot(ctx context.Context, disk vm.SharedDisk) (int, error) {
	number := int(time.Now().UnixMilli())
	err := d.inspect(ctx, disk, func(_ ceph.Client, l layout) error {
		for _, image := range l {
			number = max(number, numberOf(image.Snapshot, snapshotPrefix)+1)
		}
		return nil
	})
	return number, err
}

// Snapshot takes a snapshot with a number from NextSnapshot.
func (d *Disks) Snapshot(ctx context.Context, disk vm.SharedDisk, number int) error {
	return d.useActive(ctx, disk, func(client ceph.Client, active ceph.Image) error {
		return client.CreateSnapshot(ctx, active.At(snapshotName(number)))
	})
}

// PrepareRollback prepares the restore of a snapshot, without copying it. It returns vm.ErrConflict if the
// snapshot is missing.
func (d *Disks) PrepareRollback(ctx context.Context, disk vm.SharedDisk, number int, restoreUID string) error {
	return d.inspect(ctx, disk, func(client ceph.Client, l layout) error {
		snapshot, found := l.snapshot(number)
		if !found {
			return lostSnapshot(disk)
		}
		return client.Clone(ctx, snapshot.Ref, preparedImage(disk, restoreUID))
	})
}

func lostSnapshot(disk vm.SharedDisk) error {
	return conflictf("the restore point's snapshot of %s is missing in storage pool %s", describe(disk.Name), disk.Pool)
}

// PrepareUpload prepares the restore of extents, unless an earlier upload has done so.
func (d *Disks) PrepareUpload(ctx context.Context, disk vm.SharedDisk, extents extent.Seq, restoreUID string) error {
	return d.use(ctx, disk.Pool, disk.Namespace, func(client ceph.Client) error {
		prepared := preparedImage(disk, restoreUID)
		temporary := temporaryImage(prepared)
		if err := d.write(ctx, client, temporary, disk.Bytes, extents); err != nil {
			return err
		}
		err := client.Rename(ctx, temporary, prepared)
		if errors.Is(err, ceph.ErrExists) {
			return nil // a repeated upload has the same content, and the first may be about to be committed
		}
		return err
	})
}

// CheckPrepared returns vm.ErrConflict unless the disk's part of a restore is prepared.
func (d *Disks) CheckPrepared(ctx context.Context, disk vm.SharedDisk, restoreUID string) error {
	return d.inspect(ctx, disk, func(_ ceph.Client, l layout) error {
		if !l.has(preparedImage(disk, restoreUID)) {
			return conflictf("disk %s of the restore is missing", disk.Name)
		}
		return nil
	})
}

// Restore replaces the disk, which must be closed, with the image that a restore has prepared. It is idempotent.
func (d *Disks) Restore(ctx context.Context, disk vm.SharedDisk, restoreUID string) error {
	return d.inspect(ctx, disk, func(client ceph.Client, l layout) error {
		prepared := preparedImage(disk, restoreUID)
		if !l.has(prepared) {
			return nil // renamed before an interruption
		}
		if err := promote(ctx, client, prepared, l.successor(disk.Namespace)); err != nil {
			return fmt.Errorf("replace %s: %w", describe(disk.Name), err)
		}
		return nil
	})
}
