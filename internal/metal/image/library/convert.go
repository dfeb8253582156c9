package library

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"freehold.dev/freehold/internal/kernel/diskimage"
	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
)

// Suffixes of the temporary files of a conversion.
const (
	extractedSuffix = ".extracted"
	convertedSuffix = ".converted"
)

// ensureNative replaces the verified disk in dir with a qcow2 file if it has the format of another
// hypervisor, and returns its record.
func (f *fetch) ensureNative(ctx context.Context, dir string, stored fileRecord) (_ fileRecord, err error) {
	path := filepath.Join(dir, rootfs)
	file, err := os.Open(path)
	if err != nil {
		return stored, fmt.Errorf("open disk image: %w", fsutil.StripPath(err))
	}
	defer file.Close()
	prefix, err := readPrefix(file, diskimage.DetectBytes)
	if err != nil {
		return stored, fmt.Errorf("read file header: %w", err)
	}
	format, err := diskimage.Detect(prefix)
	if err != nil {
		return stored, contentError(err)
	}
	converted := stored.ContentSHA256 == ""
	if converted || !format.Foreign() {
		return stored, nil
	}
	if err := removeTemporaries(path); err != nil {
		return stored, fmt.Errorf("remove an interrupted conversion: %w", err)
	}
	defer func() { err = errors.Join(err, removeTemporaries(path)) }()
	size, err := f.convert(ctx, file)
	if err != nil {
		return stored, fmt.Errorf("convert from %s: %w", format, err)
	}
	source, _ := f.source(rootfs)
	result := fileRecord{Bytes: size, DownloadSHA256: source.SHA256}
	if err := f.commitConversion(dir, stored, result); err != nil {
		return stored, fmt.Errorf("store the converted disk: %w", fsutil.StripPath(err))
	}
	return result, nil
}

func removeTemporaries(path string) error {
	return errors.Join(fsutil.Remove(path+extractedSuffix), fsutil.Remove(path+convertedSuffix))
}

// convert writes the disk in file next to it, with convertedSuffix, and returns the size of the result.
func (f *fetch) convert(ctx context.Context, file *os.File) (int64, error) {
	var info diskimage.Info
	err := panics.Catch(func() (err error) {
		info, err = diskimage.Inspect(ctx, file)
		return err
	})
	if err != nil {
		return 0, contentError(err)
	}
	path := file.Name()
	job := qcow2.Conversion{From: path, Format: info.Format, To: path + convertedSuffix, MaxBytes: qcow2.MaxFileBytes(info.VirtualBytes, info.DataBytes)}
	used := artifactUsage(path)
	if info.Format == diskimage.OVA {
		job.From = path + extractedSuffix
		job.Format = info.Appliance.DiskFormat
		if err := f.extract(ctx, file, info.Appliance.Disk, job.From); err != nil {
			return 0, err
		}
		used += fsutil.Allocated(job.From)
	}
	if info.DataBytes > f.limit(rootfs) {
		return 0, errTooLarge(f.limit(rootfs))
	}
	if err := f.reserve(ctx, used+job.MaxBytes); err != nil {
		return 0, err
	}
	to, err := os.OpenFile(job.To, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return 0, fmt.Errorf("create the converted disk: %w", fsutil.StripPath(err))
	}
	defer to.Close()
	user := qcow2.User{UID: nobody, GID: f.library.GID}
	if err := fsutil.Chown(to, user.UID, user.GID); err != nil {
		return 0, fmt.Errorf("change the owner of the converted disk: %w", fsutil.StripPath(err))
	}
	if err := qcow2.Convert(ctx, user, job); err != nil {
		return 0, err
	}
	stat, err := to.Stat()
	if err = errors.Join(err, shareReadOnly(to, user.GID), to.Sync()); err != nil {
		return 0, fmt.Errorf("finish the converted disk: %w", fsutil.StripPath(err))
	}
	if h, err := qcow2.Read(job.To); err != nil || h.Bytes != info.VirtualBytes {
		return 0, fmt.Errorf("%w: the converted disk does not have the declared size", image.ErrIntegrity)
	}
	return stat.Size(), nil
}

// extract writes the named disk of an OVA to path.
func (f *fetch) extract(ctx context.Context, ova *os.File, name, path string) error {
	if _, err := ova.Seek(0, io.SeekStart); err != nil {
		return contentError(err)
	}
	disk, err := diskimage.OpenMember(ova, name)
	if err != nil {
		return contentError(err)
	}
	_, _, err = f.decompress(ctx, rootfs, disk, path, artifactUsage(ova.Name()))
	return err
}

// commitConversion moves the converted disk into place. The disk has no record in the meantime, so an
// interruption causes a new download.
func (f *fetch) commitConversion(dir string, before, after fileRecord) error {
	path := filepath.Join(dir, rootfs)
	if err := errors.Join(fsutil.Remove(path+".json"), fsutil.Sync(dir)); err != nil {
		return err
	}
	if before.ContentSHA256 == after.DownloadSHA256 { // otherwise the compressed download is the original
		if err := os.Rename(path, path+originalSuffix); err != nil {
			return err
		}
	}
	if err := errors.Join(os.Rename(path+convertedSuffix, path), fsutil.Sync(dir)); err != nil {
		return err
	}
	return writeJSON(dir, rootfs+".json", after, f.library.GID)
}
