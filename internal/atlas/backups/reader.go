package backups

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/backups/repository"
	"freehold.dev/freehold/internal/atlas/task"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/kernel/store"
)

// reader implements [atlas.BackupReader].
type reader struct {
	service     *Service
	backup      *atlas.Backup
	repo        *repository.Repository
	manifest    *repository.Manifest
	description atlas.BackupDescription
}

// Open is an [atlas.OpenBackup].
func (s *Service) Open(ctx context.Context, b *atlas.Backup) (atlas.BackupReader, error) {
	if !wasStored(b) {
		return nil, fmt.Errorf("backup %q has not been stored", b.Name)
	}
	r, err := s.open(ctx, b)
	if err != nil {
		return nil, s.readError(ctx, b, err)
	}
	return r, nil
}

// open reads the manifest of b. It returns the errors of the repository, and records nothing.
func (s *Service) open(ctx context.Context, b *atlas.Backup) (_ *reader, err error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	r := &reader{service: s, backup: b}
	if r.repo, err = s.keys.repositoryOf(ctx, b); err != nil {
		return nil, err
	}
	if r.manifest, err = r.repo.Manifest(ctx, idOf(b)); err != nil {
		return nil, fmt.Errorf("read from the blob store: %w", err)
	}
	if err := json.Unmarshal(r.manifest.Description, &r.description); err != nil {
		return nil, fmt.Errorf("%w: decode its description: %w", repository.ErrDamaged, err)
	}
	return r, nil
}

// damageError is an [atlas.ErrBackupDamaged] with the repository's message.
type damageError struct{ error }

func (damageError) Is(target error) bool { return target == atlas.ErrBackupDamaged }

// readError records the damage that err reveals, if any, and returns the error for the caller of [Service.Open].
func (s *Service) readError(ctx context.Context, b *atlas.Backup, err error) error {
	if !isDamage(err) {
		return err
	}
	// Until the damage is recorded, the caller must try again.
	if failure := s.recordDamage(ctx, b, err); failure != nil {
		return fmt.Errorf("record the damage of backup %s: %w", b.Name, failure)
	}
	return damageError{err}
}

// recordDamage marks b as damaged, and has the backups checked that may share its data.
func (s *Service) recordDamage(ctx context.Context, b *atlas.Backup, damage error) error {
	return s.cfg.Store.Update(ctx, func(tx store.Tx) error {
		if err := edit(tx, b, func(b *atlas.Backup) { setDamaged(b, damage) }); ignoreDeleted(err) != nil {
			return err
		}
		if errors.Is(damage, repository.ErrNotFound) { // a manifest is not shared
			return nil
		}
		return suspectSiblings(tx, b, nil)
	})
}

// suspectSiblings marks the good backups in the series of b as suspect, except those with the given UIDs.
func suspectSiblings(tx store.Tx, b *atlas.Backup, except []string) error {
	all, err := loadSeries(tx, b.Status.VirtualMachineUID)
	if err != nil {
		return err
	}
	for _, sibling := range all.filter(isGood) {
		if isSuspect(sibling) || slices.Contains(except, sibling.UID) {
			continue
		}
		setSuspect(sibling, "it may share data with the damaged backup "+b.Name)
		if err := atlas.Backups.Update(tx, sibling); err != nil {
			return fmt.Errorf("mark backup %s as suspect: %w", sibling.Name, err)
		}
	}
	return nil
}

func (r *reader) Description() *atlas.BackupDescription { return &r.description }

func (r *reader) Disk(ctx context.Context, name string) extent.Seq {
	return func(yield func(extent.Extent, error) bool) {
		for e, err := range r.repo.ReadDisk(ctx, r.manifest, name) {
			if !yield(e, r.service.readError(ctx, r.backup, err)) {
				return
			}
		}
	}
}

func (r *reader) File(ctx context.Context, name string) (io.ReadCloser, error) {
	if _, ok := r.manifest.File(name); !ok {
		return nil, fmt.Errorf("backup %q has no %s", r.backup.Name, name)
	}
	return task.Pipe(ctx, func(ctx context.Context, w io.Writer) error {
		return r.service.readError(ctx, r.backup, r.repo.ReadFile(ctx, r.manifest, name, w))
	}), nil
}
