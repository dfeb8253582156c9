// Package image validates image specs and describes the image files on a host.
package image

import "errors"

var (
	// ErrIntegrity means that an image has the wrong digest, is malformed, or references other
	// files.
	ErrIntegrity = errors.New("image integrity check failed")
	// ErrConflict means that an image ref already exists with different content.
	ErrConflict = errors.New("image content conflict")
	// ErrTooLarge means that the requested disk is smaller than its image.
	ErrTooLarge = errors.New("image is larger than the disk")
	// ErrNotBootable means that a disk shows no sign of a boot loader for either firmware.
	ErrNotBootable = errors.New("the disk has neither BIOS boot code nor an EFI system partition; set image.firmware if it is bootable")
	// ErrUnavailable means that the image server is unreachable or rejected the request. The
	// download is retried later.
	ErrUnavailable = errors.New("image download failed")
	// ErrFetching means that the download is in progress. The caller is woken when it ends.
	ErrFetching = errors.New("image is being fetched")
	// ErrShuttingDown means that the daemon is stopping and accepts no new downloads.
	ErrShuttingDown = errors.New("shutting down")
)

// Format is the format of a disk image, as detected from its contents.
type Format string

// Supported formats.
const (
	Raw   Format = "raw"
	QCOW2 Format = "qcow2"
)

// Files are the paths of an image's verified, immutable files.
type Files struct {
	RootFS string
	Format Format
	// VirtualBytes is the size of the disk in RootFS.
	VirtualBytes int64
	// Kernel and Initrd are empty if the image has none.
	Kernel, Initrd string
}
