package shared

import (
	"context"
	"encoding/json"
	"errors"
	"time"

	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// stallTimeout is how long a transfer waits for its pool without progress.
const stallTimeout = time.Minute

// rbdNode returns QEMU's options for an image or a snapshot.
func rbdNode(client ceph.Client, r ceph.Ref, configPath string) map[string]any {
	node := map[string]any{"driver": "rbd", "pool": client.Pool, "namespace": r.Namespace, "image": r.Image, "user": client.User, "conf": configPath}
	if r.Snapshot != "" {
		node["snapshot"] = r.Snapshot
	}
	return node
}

// toolUser runs the programs that copy disks. No VM has slot 0.
func (d *Disks) toolUser() qcow2.User { return qcow2.User{UID: d.UIDBase + UIDOffset, GID: d.UIDBase} }

func (d *Disks) nbdDisk(client ceph.Client, r ceph.Ref) qcow2.Disk {
	options, _ := json.Marshal(map[string]any{"file": rbdNode(client, r, qcow2.ConfigPath)}) // plain data, always encodable
	return qcow2.Disk{User: d.toolUser(), Path: "json:" + string(options), Format: image.Raw, Config: client.Config()}
}

// watchdog cancels a transfer that has been waiting for its pool for stallTimeout.
type watchdog struct {
	*time.Timer
	cancel context.CancelCauseFunc
}

func newWatchdog(ctx context.Context) (context.Context, watchdog) {
	ctx, cancel := context.WithCancelCause(ctx)
	return ctx, watchdog{time.AfterFunc(stallTimeout, func() { cancel(ceph.ErrUnavailable) }), cancel}
}

func (w watchdog) close() {
	w.Stop()
	w.cancel(nil)
}

// write creates an image and fills it. It removes the image after a failure, if the pool responds.
func (d *Disks) write(ctx context.Context, client ceph.Client, r ceph.Ref, bytes int64, extents extent.Seq) error {
	if err := client.Create(ctx, r, bytes); err != nil {
		return err
	}
	writing, dog := newWatchdog(ctx)
	defer dog.close()
	err := d.nbdDisk(client, r).Write(writing, func(yield func(extent.Extent, error) bool) {
		dog.Stop()
		defer dog.Reset(stallTimeout)
		for e, err := range extents {
			dog.Reset(stallTimeout)
			if !yield(e, err) {
				return
			}
			dog.Stop()
		}
	})
	if err != nil && !errors.Is(err, ceph.ErrUnavailable) {
		removing, cancel := context.WithTimeout(context.WithoutCancel(ctx), ceph.Timeout)
		defer cancel()
		_ = client.Remove(removing, r) // the next cleanup tries again
	}
	return err
}

// Extents yields the content of a snapshot or, if number is 0, that of a disk to which nothing writes. It omits holes.
func (d *Disks) Extents(ctx context.Context, disk vm.SharedDisk, number int) extent.Seq {
	return func(yield func(extent.Extent, error) bool) {
		err := d.inspect(ctx, disk, func(client ceph.Client, l layout) error {
			source, found := l.active()
			notFound := missing(disk)
			if number != 0 {
				source, found = l.snapshot(number)
				notFound = lostSnapshot(disk)
			}
			if !found {
				return notFound
			}
			return d.read(ctx, client, source.Ref, disk.Bytes, yield)
		})
		if err != nil {
			yield(extent.Extent{}, err)
		}
	}
}

// read passes the content of an image to yield, until that returns false.
func (d *Disks) read(ctx context.Context, client ceph.Client, r ceph.Ref, bytes int64, yield func(extent.Extent, error) bool) error {
	reading, dog := newWatchdog(ctx)
	defer dog.close()
	for e, err := range d.nbdDisk(client, r).Extents(reading, bytes) {
		if err != nil {
			return err
		}
		dog.Stop()
		if !yield(e, nil) {
			return nil
		}
		dog.Reset(stallTimeout)
	}
	return nil
}
