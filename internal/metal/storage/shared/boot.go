package shared

import (
	"context"
	"errors"
	"fmt"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// keyPatience is how long a new VM waits for a key before it reports that.
const keyPatience = 30 * time.Second

// importJob copies an image into a pool. Disks.mu guards it.
type importJob struct {
	done bool
	err  error
}

// CreateBootDisk implements [vm.SharedStorage].
func (d *Disks) CreateBootDisk(ctx context.Context, r *vm.Record, base image.Files) error {
	disk, _ := vm.SharedBootDisk(r)
	if disk.Bytes < base.VirtualBytes {
		return image.ErrTooLarge
	}
	source := ceph.Ref{Namespace: metalv1.ImageNamespace(r.Spec.Image.RootFS.SHA256), Image: metalv1.BaseImage, Snapshot: metalv1.BaseImage}
	if err := d.importResult(disk.Pool, source); err != nil {
		return err
	}
	err := d.inspect(ctx, disk, func(client ceph.Client, l layout) error {
		if _, found := l.active(); found {
			return nil
		}
		return create(ctx, client, l.successor(disk.Namespace), func(to ceph.Ref) error { return client.Clone(ctx, source, to) })
	})
	if errors.Is(err, ceph.ErrNotFound) {
		err = d.startImport(ctx, disk.Pool, source, base)
	}
	if errors.Is(err, errNoKey) && time.Since(r.CreatedAt) < keyPatience {
		return vm.ErrStoragePending
	}
	return err
}

// importResult returns vm.ErrStoragePending while an image is being imported. The first call after the import
// returns its error, and all other calls return nil.
func (d *Disks) importResult(pool string, target ceph.Ref) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	name := keyName(pool, target.Namespace)
	job := d.imports[name]
	switch {
	case job == nil:
		return nil
	case !job.done:
		return vm.ErrStoragePending
	}
	delete(d.imports, name)
	return job.err
}

// startImport imports an image in the background, unless that is under way. It returns vm.ErrStoragePending on success.
func (d *Disks) startImport(ctx context.Context, pool string, target ceph.Ref, base image.Files) error {
	if _, err := d.client(ctx, pool, target.Namespace); err != nil {
		return err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	name := keyName(pool, target.Namespace)
	if d.imports[name] != nil || d.lifetime.Err() != nil {
		return vm.ErrStoragePending
	}
	job := &importJob{}
	d.imports[name] = job
	d.importers.Go(func() {
		err := d.use(d.lifetime, pool, target.Namespace, func(client ceph.Client) error { return d.importImage(d.lifetime, client, target, base) })
		d.mu.Lock()
		defer d.mu.Unlock()
		job.done = true
		job.err = err
	})
	return vm.ErrStoragePending
}

// importImage creates the snapshot target from base. Several hosts can do that at once; the first to finish wins.
func (d *Disks) importImage(ctx context.Context, client ceph.Client, target ceph.Ref, base image.Files) error {
	images, err := client.List(ctx, target.Namespace)
	if err != nil {
		return fmt.Errorf("look for earlier imports: %w", err)
	}
	removeAttempts(ctx, client, images, target.Image)
	// The image is untrusted, so its reader must not share a user with the programs that have keys.
	source := qcow2.Disk{User: qcow2.User{UID: d.UIDBase, GID: d.UIDBase}, Path: base.RootFS, Format: base.Format}
	final := target.At("")
	temporary := temporaryImage(final)
	const mib = 1 << 20
	bytes := (base.VirtualBytes + mib - 1) / mib * mib // rounded up
	if err := d.write(ctx, client, temporary, bytes, source.Extents(ctx, bytes)); err != nil {
		return fmt.Errorf("import the image: %w", err)
	}
	if err := client.CreateSnapshot(ctx, temporary.At(target.Snapshot)); err != nil {
		return fmt.Errorf("seal the imported image: %w", err)
	}
	if err := client.Rename(ctx, temporary, final); !errors.Is(err, ceph.ErrExists) {
		return err
	}
	// Another host has finished first.
	ctx, cancel := context.WithTimeout(ctx, stallTimeout)
	defer cancel()
	// The removal fails if the server has revoked the key by now. The copy then remains until the namespace is erased.
	_ = errors.Join(client.Remove(ctx, temporary.At(target.Snapshot)), client.Remove(ctx, temporary))
	return nil
}
