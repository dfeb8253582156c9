package server

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"freehold.dev/freehold/internal/backup"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
)

// buildBackups adds the worker that takes scheduled backups. Only one replica may run it at a time.
func (s *Server) buildBackups(ctx context.Context) error {
	c := &s.config
	switch {
	case c.BackupInterval == 0:
		return nil
	case c.BackupInterval < backup.MinInterval:
		return fmt.Errorf("--backup-interval must be 0 or at least %s", backup.MinInterval)
	case c.BackupKeep < 1:
		return errors.New("--backup-keep must be at least 1")
	case c.BackupPassphraseFile == "":
		return errors.New("--backup-interval requires --backup-passphrase-file, because a backup contains the root key")
	}
	passphrase, err := backup.ReadPassphrase(c.BackupPassphraseFile, nil)
	if err != nil {
		return fmt.Errorf("--backup-passphrase-file: %w", err)
	}
	blobs, err := c.blobs()
	if err != nil {
		return err
	}
	var installation string
	var rotatedAt time.Time
	if err := s.Store.View(ctx, func(r store.Reader) (err error) {
		if rotatedAt, err = lastRotation(r); err != nil {
			return err
		}
		installation, err = secrets.InstallationID(r)
		return err
	}); err != nil {
		return fmt.Errorf("configure scheduled backups: %w", err)
	}
	schedule := backup.NewSchedule(backup.ScheduleConfig{
		Blobs: blobs, Installation: installation, Interval: c.BackupInterval, Keep: c.BackupKeep, Logger: s.Logger, Registry: s.metrics,
		RotatedAt: func() time.Time {
			return slices.MaxFunc([]time.Time{rotatedAt, s.atlas.ca.RotatedAt(), s.tenantsRotatedAt(ctx)}, time.Time.Compare)
		},
		Take: func(ctx context.Context, upload func(file string) error) error {
			// The name is fixed, so that crashes cannot accumulate files.
			staging := c.Data.Join("backup.tmp")
			if err := errors.Join(os.RemoveAll(staging), os.Mkdir(staging, 0o700)); err != nil {
				return fmt.Errorf("create staging directory: %w", err)
			}
			defer func() { _ = os.RemoveAll(staging) }()
			file := filepath.Join(staging, "freehold.backup")
			if _, err := Backup(ctx, c.storage(), file, passphrase, c.Version); err != nil {
				return err
			}
			return upload(file)
		},
	})
	s.addHealthCheck("backups", schedule.Health)
	s.workers = append(s.workers, schedule.Run)
	return nil
}

// tenantsRotatedAt returns [cloud.LastRotation] for all tenants, or the zero time if they cannot be read.
func (s *Server) tenantsRotatedAt(ctx context.Context) (at time.Time) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 10*time.Second)
	defer cancel()
	err := s.Store.View(ctx, func(r store.Reader) error {
		tenants, _, err := cloud.Tenants.List(r, store.Query{})
		at = cloud.LastRotation(tenants)
		return err
	})
	if err != nil {
		s.Logger.WarnContext(ctx, "cannot check whether a tenant's rotation calls for a backup", "error", err)
	}
	return at
}
