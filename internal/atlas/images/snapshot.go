package images

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/klauspost/compress/zstd"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/snapshots"
	"freehold.dev/freehold/internal/atlas/task"
	"freehold.dev/freehold/internal/kernel/diskimage"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/kernel/reconcile"
)

// reconcileCopy stores the next file of an image that is made from a snapshot.
func (s *Service) reconcileCopy(ctx context.Context, img *atlas.Image) (time.Duration, error) {
	if isStalled(img.Status.Readiness) {
		return 0, nil
	}
	name := img.Spec.Snapshot
	report := func(reason, format string, args ...any) error {
		return task.Edit(ctx, s.cfg.Store, atlas.Images, img, func(latest *atlas.Image) {
			latest.Status.Progress = nil
			setState(&latest.Status.Readiness, reason, fmt.Sprintf(format, args...))
		})
	}
	snapshot, err := atlas.Load(ctx, s.cfg.Store, atlas.Snapshots, name)
	switch {
	case err != nil:
		return 0, fmt.Errorf("get snapshot %s: %w", name, err)
	case snapshot == nil || isStalled(snapshot.Status.Readiness):
		return 0, report(reasonFailed, "snapshot %q has failed or is gone; delete the image", name)
	case snapshot.Status.TakenAt.IsZero():
		return pollInterval, nil
	}
	switch failure := s.copyNextFile(ctx, img, snapshot); {
	case failure == nil || imageChanged(failure):
		return 0, failure
	case isPermanent(failure):
		return 0, report(reasonFailed, "copy snapshot %q: %s; delete the image", name, failure)
	default:
		return 0, cmp.Or(report(reasonRetrying, "copy snapshot %q: %s; the server will try again", name, failure), reconcile.Expected(failure))
	}
}

// copyNextFile stores the disk last, because that completes the image.
func (s *Service) copyNextFile(ctx context.Context, img *atlas.Image, snapshot *atlas.Snapshot) error {
	reader, err := snapshots.Open(ctx, s.cfg.Store, s.cfg.Connect, snapshot)
	if err != nil {
		return err
	}
	defer reader.Close(ctx)
	d := reader.Description()
	err = task.Edit(ctx, s.cfg.Store, atlas.Images, img, func(latest *atlas.Image) {
		content := &latest.Status.Content
		content.Boot = d.Boot
		content.Format = string(diskimage.Raw)
		content.DiskMiB = d.Spec.DiskMiB
		content.Hardware = snapshot.Status.Hardware
		content.Hardware.BootOrder = nil // the image has no CD drives
	})
	if err != nil {
		return err
	}
	for _, file := range []string{atlasv1.FileKernel, atlasv1.FileInitrd} {
		if _, stored := img.Status.Content.Files[file]; !stored && slices.Contains(d.Files, file) {
			return s.download(ctx, img, file, origin{open: func(ctx context.Context) (io.ReadCloser, error) { return reader.File(ctx, file) }})
		}
	}
	compress := func(ctx context.Context, w io.Writer) error {
		return compressDisk(w, reader.Disk(ctx, metalv1.BootDiskName), d.Spec.DiskMiB<<20)
	}
	return s.download(ctx, img, atlasv1.FileRootFS, origin{open: func(ctx context.Context) (io.ReadCloser, error) { return task.Pipe(ctx, compress), nil }})
}

// compressDisk writes a raw disk of size bytes as one zstd frame that declares its size.
func compressDisk(w io.Writer, extents extent.Seq, size int64) error {
	z, err := zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1))
	if err != nil {
		return fmt.Errorf("start to compress the disk: %w", err)
	}
	z.ResetContentSize(w, size)
	zeros := make([]byte, extent.BlockSize)
	var written int64
	writeAt := func(offset int64, data []byte) error {
		for ; written < offset; written += extent.BlockSize {
			if _, err := z.Write(zeros); err != nil {
				return err
			}
		}
		written += int64(len(data))
		_, err := z.Write(data)
		return err
	}
	for e, err := range extents {
		if err != nil {
			return err
		}
		if err := writeAt(e.Offset, e.Data); err != nil {
			return fmt.Errorf("compress the disk: %w", err)
		}
	}
	return errors.Join(writeAt(size, nil), z.Close())
}
