// Package snapshot takes point-in-time copies of VM disks and uploads them to S3.
package snapshot

import "errors"

var (
	// ErrNotFound means that the snapshot does not exist.
	ErrNotFound = errors.New("snapshot not found")
	// ErrInUse means that the snapshot is being uploaded.
	ErrInUse = errors.New("snapshot is in use")
	// ErrInvalidUpload means that an upload request is malformed or does not match the snapshot.
	ErrInvalidUpload = errors.New("invalid upload")
	// ErrNotImplemented is returned for a snapshot that includes memory.
	ErrNotImplemented = errors.New("memory snapshots are not implemented")
)
