package backups

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"sync/atomic"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/backups/repository"
	"freehold.dev/freehold/internal/atlas/task"
)

// export is a host's view of a VM for one attempt at a backup.
type export struct {
	task.Export
	// yields is set if a snapshot may interrupt the copy.
	yields bool
	// parent is the backup to build on, or nil.
	parent *reader
	// since is the parent's export, or "" to read the whole disks.
	since string

	// open sets the remaining fields.
	view    *metalv1.Export
	desired metalv1.Desired
	// keysPending is set if the guest had yet to confirm the SSH keys in desired.
	keysPending bool
	// takenAt is by the server's clock, so that a host cannot upset the order of backups.
	takenAt time.Time
}

func (e *export) open(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	seen, err := e.Client.GetVM(ctx, e.VMID)
	if err != nil {
		return fmt.Errorf("read the VM on host %q: %w", e.Host, err)
	}
	e.desired = seen.Desired
	e.keysPending = seen.Observed.SSHKeysPending
	e.takenAt = time.Now().UTC()
	e.view, err = e.Client.CreateExport(ctx, e.VMID, e.ID, metalv1.ExportSpec{Since: e.since})
	switch {
	case metal.ErrorCode(err) == metalv1.CodeConflict:
		return waitFor("host %q: %s", e.Host, err)
	case err != nil:
		return fmt.Errorf("export the VM on host %q: %w", e.Host, err)
	case len(e.view.Disks) == 0 || e.view.Disks[0].Name != metalv1.BootDiskName:
		return fmt.Errorf("host %q exported no boot disk", e.Host)
	}
	return nil
}

// size returns the total size of the disks in bytes.
func (e *export) size() (total int64) {
	for _, disk := range e.view.Disks {
		total += disk.SizeMiB << 20
	}
	return total
}

// source returns the content of the export, which d describes. Writing it advances done up to e.size().
func (e *export) source(ctx context.Context, id repository.ID, d *atlas.BackupDescription, done *atomic.Int64) (repository.Source, error) {
	description, err := json.Marshal(d)
	if err != nil {
		return repository.Source{}, fmt.Errorf("encode the description: %w", err)
	}
	source := repository.Source{ID: id, Description: description, Progress: done.Store}
	if e.parent != nil {
		source.Parent = e.parent.manifest.ID.Name
	}
	for i, disk := range e.view.Disks {
		name := metalv1.BootDiskName
		if i > 0 {
			name = d.Volumes[i-1].Name
			if disk.Incremental && !e.parentHas(d.Volumes[i-1]) {
				return repository.Source{}, fmt.Errorf("%w: it does not have volume %q under that name", repository.ErrBadParent, name)
			}
		}
		size := disk.SizeMiB << 20
		extents := e.Extents(ctx, disk.DiskSize)
		source.Disks = append(source.Disks, repository.DiskSource{Name: name, Size: size, Incremental: disk.Incremental, Extents: extents})
	}
	for _, name := range e.view.Files {
		open := func() (io.ReadCloser, error) { return e.File(ctx, name) }
		source.Files = append(source.Files, repository.FileSource{Name: name, Open: open})
	}
	return source, nil
}

// parentHas reports whether the parent has v. The host tracks changes by ID, but the repository applies them by name.
func (e *export) parentHas(v atlas.DescribedVolume) bool {
	isSame := func(old atlas.DescribedVolume) bool { return old.Name == v.Name && old.ID == v.ID }
	return e.parent != nil && slices.ContainsFunc(e.parent.description.Volumes, isSame)
}
