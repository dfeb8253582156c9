package server

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"freehold.dev/freehold/internal/backup"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
)

// Backup writes a snapshot of dir to file, encrypted if passphrase is not empty. A server may be
// running on dir. version is recorded in the manifest.
func Backup(ctx context.Context, dir DataDir, file, passphrase, version string) (*backup.Manifest, error) {
	if err := dir.requireDatabase(); err != nil {
		return nil, err
	}
	file, err := filepath.Abs(file)
	if err != nil {
		return nil, err
	}
	staging, err := os.MkdirTemp(filepath.Dir(file), ".freehold-backup-*") // on the destination file system
	if err != nil {
		return nil, fmt.Errorf("write backup: %w", err)
	}
	defer func() { _ = os.RemoveAll(staging) }()
	// Read spooled states before the database: a state that is delivered in between is then in both.
	spooled, err := apply.Leftovers(dir.runs())
	if err != nil {
		return nil, err
	}
	m := &backup.Manifest{Program: "freehold " + version, CreatedAt: time.Now().UTC()}
	copied := filepath.Join(staging, databaseName)
	if err := sqlite.Snapshot(ctx, dir.database(), copied); err != nil {
		return nil, err
	}
	if err := m.Add(databaseName, copied); err != nil {
		return nil, err
	}
	err = sqlite.Inspect(ctx, copied, kinds(), func(r store.Reader) error {
		for uid, states := range spooled {
			known, err := apply.HasRecords(r, uid)
			if err != nil {
				return err
			}
			if !known {
				continue // the tenant was deleted
			}
			for i, state := range states {
				staged := filepath.Join(staging, fmt.Sprintf("%s-%d", uid, i))
				name, err := filepath.Rel(string(dir), state.Path)
				if err := errors.Join(err, os.WriteFile(staged, state.Body, 0o600)); err != nil {
					return err
				}
				if err := m.Add(filepath.ToSlash(name), staged); err != nil {
					return err
				}
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	for _, path := range []string{dir.rootKey(), dir.Join("tls.key"), dir.Join("tls.crt")} {
		err := m.Add(filepath.Base(path), path)
		if errors.Is(err, fs.ErrNotExist) && path != dir.rootKey() {
			continue // the certificate is not self-signed
		}
		if err != nil {
			return nil, err
		}
	}
	return m, m.Write(file, passphrase)
}

// Restore extracts a backup into dir, which must be empty or not exist.
func Restore(ctx context.Context, dir DataDir, file, passphrase string) (*backup.Manifest, error) {
	if err := os.MkdirAll(string(dir), 0o700); err != nil {
		return nil, fmt.Errorf("create data directory: %w", err)
	}
	entries, err := os.ReadDir(string(dir))
	if err != nil {
		return nil, err
	}
	if i := slices.IndexFunc(entries, func(e fs.DirEntry) bool { return e.Name() != "lost+found" }); i >= 0 {
		return nil, fmt.Errorf("%s is not empty (it contains %s); set --data to a new or empty directory",
			string(dir), entries[i].Name())
	}
	staging, err := os.MkdirTemp(string(dir), ".restore-*")
	if err != nil {
		return nil, err
	}
	defer func() { _ = os.RemoveAll(staging) }()
	m, err := backup.Extract(file, passphrase, staging)
	if err != nil {
		return nil, fmt.Errorf("restore %s: %w", file, err)
	}
	if err := sqlite.BumpRevision(ctx, filepath.Join(staging, databaseName)); err != nil {
		return nil, fmt.Errorf("restore %s: %w", file, err)
	}
	if entries, err = os.ReadDir(staging); err != nil {
		return nil, err
	}
	for _, e := range entries {
		if e.Name() == databaseName {
			continue
		}
		if err := os.Rename(filepath.Join(staging, e.Name()), dir.Join(e.Name())); err != nil {
			return nil, err
		}
	}
	// Move the database last, so that an interrupted restore never looks complete.
	if err := atomicfile.SyncDir(string(dir)); err != nil {
		return nil, err
	}
	if err := os.Rename(filepath.Join(staging, databaseName), dir.database()); err != nil {
		return nil, err
	}
	return m, errors.Join(atomicfile.SyncDir(string(dir)), atomicfile.SyncDir(dir.Join("..")))
}
