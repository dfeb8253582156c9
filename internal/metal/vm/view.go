package vm

import "freehold.dev/freehold/internal/kernel/extent"

// ViewOptions describes a view, which shows the disks of a process as they were at one moment.
type ViewOptions struct {
	// ID names the view, and Since optionally an earlier one.
	ID, Since string
	// Bytes has the sizes of the disks by LUN, which is 0 for the boot disk. The process may have smaller ones.
	Bytes map[int]int64
	// UID is the user of the process.
	UID int
	// ScratchBytes limits the space for data that the guest overwrites. Each disk gets an equal share, and its
	// view breaks if it needs more.
	ScratchBytes int64
	// Quiesce must call capture, which sets the moment.
	Quiesce func(capture func() error) error
}

// DiskView is one disk of a view.
type DiskView struct {
	// Incremental is set if Extents yields only what may have changed since the earlier view.
	Incremental bool
	// Extents can be iterated several times, but not concurrently.
	Extents extent.Seq
}
