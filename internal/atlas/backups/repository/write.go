package repository

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/kernel/panics"
)

// Source is what Write stores.
type Source struct {
	ID
	// Parent optionally names a backup in the series. Disks and files share their unchanged data with those of
	// the same name in it.
	Parent      string
	Description json.RawMessage
	Disks       []DiskSource
	Files       []FileSource
	// Progress, unless it is nil, is told how much of the total size of the disks has been passed.
	Progress func(doneBytes int64)
}

func (s Source) parentID() ID { return ID{Series: s.Series, Name: s.Parent} }

// DiskSource is a disk to back up.
type DiskSource struct {
	Name string
	Size int64
	// Incremental says that the gaps between the extents are as in the parent. Otherwise they are zero.
	Incremental bool
	Extents     extent.Seq
}

// FileSource is a file to back up.
type FileSource struct {
	Name string
	Open func() (io.ReadCloser, error)
}

// Write stores a backup, which appears complete or not at all. It reads the files and then the disks, one
// after another. It checks that the data that it shares with the parent exists, but does not read all of it.
//
// It returns ErrExists, ErrBusy or ErrBadParent. If the store fails during the last step, the backup may exist
// despite an error. Collect removes what a failed write leaves behind.
func (r *Repository) Write(ctx context.Context, source Source) (*Manifest, error) {
	if err := checkNames(source.Series, source.Name); err != nil {
		return nil, err
	}
	a, err := r.register(source)
	if err != nil {
		return nil, err
	}
	defer r.unregister(a)
	defer func() { _ = r.unlock(ctx, source.Series, a) }() // otherwise Collect does it
	if err := r.lock(ctx, source.Series, a); err != nil {
		return nil, err
	}
	exists, err := r.exists(ctx, r.Location(source.ID))
	if err != nil {
		return nil, err
	}
	if exists {
		return nil, ErrExists
	}
	w := &writer{repo: r, source: source, next: objectName{attempt: a}, parent: &Manifest{}}
	m, err := w.run(ctx)
	if err != nil {
		return nil, err
	}
	if err := r.commit(ctx, a, m); err != nil {
		return nil, err
	}
	return m, nil
}

// writer stores the objects of one backup.
type writer struct {
	repo   *Repository
	source Source
	// parent is empty if there is none.
	parent *Manifest
	// present has the objects that were in the store at the start.
	present ObjectSet
	next    objectName
	uploads errgroup.Group
	fail    context.CancelCauseFunc
	added   atomic.Int64
	// diskStart is the total size of the disks that are finished.
	diskStart int64
}

// reached reports the progress on the current disk.
func (w *writer) reached(block int64) {
	if w.source.Progress != nil {
		w.source.Progress(w.diskStart + block*w.repo.blockSize)
	}
}

func (w *writer) run(ctx context.Context) (*Manifest, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	w.fail = cancel
	w.uploads.SetLimit(workers)
	defer func() {
		cancel(nil)
		_ = w.uploads.Wait() // any that are still running belong to a failed write
	}()
	m, err := w.writeAll(ctx)
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	return m, err
}

func (w *writer) writeAll(ctx context.Context) (*Manifest, error) {
	if err := w.loadParent(ctx); err != nil {
		return nil, err
	}
	m := &Manifest{Format: formatVersion, ID: w.source.ID, Description: w.source.Description}
	for _, source := range w.source.Files {
		if _, taken := m.File(source.Name); taken {
			return nil, fmt.Errorf("two files have the name %q", source.Name)
		}
		file, err := w.writeFile(ctx, source)
		if err != nil {
			return nil, fmt.Errorf("back up file %s: %w", source.Name, err)
		}
		m.Files = append(m.Files, file)
	}
	for _, source := range w.source.Disks {
		if _, taken := m.Disk(source.Name); taken {
			return nil, fmt.Errorf("two disks have the name %q", source.Name)
		}
		disk, err := w.writeDisk(ctx, source)
		if err != nil {
			return nil, fmt.Errorf("back up disk %s: %w", source.Name, err)
		}
		m.Disks = append(m.Disks, disk)
		w.diskStart += disk.Size
		m.DataBytes += disk.DataBytes
	}
	m.AddedBytes = w.added.Load()
	if w.source.Parent != "" {
		// Only the parent's manifest has protected the shared data from Collect.
		if _, err := w.repo.Manifest(ctx, w.parent.ID); err != nil {
			return nil, blameParent(err)
		}
	}
	return m, nil
}

func (w *writer) loadParent(ctx context.Context) (err error) {
	if w.source.Parent == "" {
		return nil
	}
	w.parent, err = w.repo.Manifest(ctx, w.source.parentID())
	if err != nil {
		return blameParent(err)
	}
	w.present, err = w.repo.PresentObjects(ctx, w.source.Series)
	return err
}

// blameParent converts an error from reading the parent.
func blameParent(err error) error {
	if errors.Is(err, ErrDamaged) || errors.Is(err, ErrNotFound) {
		return fmt.Errorf("%w: %w", ErrBadParent, err)
	}
	return err
}

// upload takes ownership of data and stores it in the background. The object is valid after uploads.Wait.
func (w *writer) upload(ctx context.Context, o *Object, data []byte) error {
	o.Name = w.next
	w.next.serial++
	w.uploads.Go(panics.Guard(func() error {
		encrypted, err := w.repo.encode(data)
		if err == nil {
			err = w.repo.put(ctx, w.repo.objectKey(w.source.Series, o.Name), encrypted)
		}
		if err != nil {
			w.fail(err)
			return err
		}
		o.StoredSize = int64(len(encrypted))
		o.Seal = sealOf(encrypted)
		w.added.Add(o.StoredSize)
		w.repo.release(encrypted)
		return nil
	}))
	return ctx.Err()
}

func (w *writer) writeFile(ctx context.Context, source FileSource) (File, error) {
	content, err := source.Open()
	if err != nil {
		return File{}, fmt.Errorf("open: %w", err)
	}
	defer content.Close()
	old, _ := w.parent.File(source.Name)
	file := File{Name: source.Name}
	for i := 0; ; i++ {
		// Unlike io.ReadFull, this distinguishes a short last part from a truncated download.
		data := bytes.NewBuffer(w.repo.buffer())
		n, err := data.ReadFrom(io.LimitReader(content, int64(w.repo.packSize())))
		if err != nil {
			return File{}, fmt.Errorf("read: %w", err)
		}
		if n == 0 {
			w.repo.release(data.Bytes())
			return file, w.uploads.Wait()
		}
		sum := hashOf(data.Bytes())
		part := &Part{Hash: sum[:]}
		unchanged := i < len(old.Parts) && bytes.Equal(old.Parts[i].Hash, part.Hash)
		if unchanged && w.present.has(old.Parts[i].Name) {
			part = old.Parts[i]
			w.repo.release(data.Bytes())
		} else if err := w.upload(ctx, &part.Object, data.Bytes()); err != nil {
			return File{}, err
		}
		file.Parts = append(file.Parts, part)
		file.Size += n
	}
}
