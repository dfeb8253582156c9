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
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/settings"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
)

// Backup writes a snapshot of dir to file, encrypted if passphrase is not empty. A server may be
// running on dir. version is recorded in the manifest. If dir is damaged, file is left unchanged.
func Backup(ctx context.Context, dir DataDir, file, passphrase, version string) (*backup.Manifest, error) {
	if err := dir.requireDatabase(); err != nil {
		return nil, err
	}
	file, err := fspath.Target(file)
	if err == nil {
		file, err = fspath.Abs(file)
	}
	if err != nil {
		return nil, fmt.Errorf("write backup: %w", err)
	}
	// Stage on the destination file system, unless SQLite cannot open a path that long.
	parent := filepath.Dir(file)
	if len(parent) > settings.MaxDataDir {
		parent = string(dir)
	}
	staging, err := os.MkdirTemp(parent, ".freehold-backup-*")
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
	if err := snapshot(ctx, dir, copied); err != nil {
		return nil, fmt.Errorf("%s was not written: %w", file, explainDamage(err))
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

// snapshot copies the database of dir. It verifies the original, because copying can hide damage,
// and the copy, because the original may change in between.
func snapshot(ctx context.Context, dir DataDir, to string) error {
	if err := verifyDatabase(ctx, dir.database(), dir.rootKey()); err != nil {
		return err
	}
	if err := sqlite.Snapshot(ctx, dir.database(), to); err != nil {
		return err
	}
	return verifyDatabase(ctx, to, dir.rootKey())
}

// Restore verifies and extracts a backup into dir, which must be empty or not exist.
func Restore(ctx context.Context, dir DataDir, file, passphrase string) (*backup.Manifest, error) {
	if err := os.MkdirAll(string(dir), 0o700); err != nil {
		return nil, fmt.Errorf("--data: %w", err)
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
	if err := verifyDatabase(ctx, DataDir(staging).database(), DataDir(staging).rootKey()); err != nil {
		return nil, fmt.Errorf("restore %s: the backup is unusable; try an earlier one: %w", file, err)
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
	// Restore may have created the directory too, but not in a parent that it cannot access.
	if err := atomicfile.SyncDir(dir.Join("..")); err != nil && !errors.Is(err, fs.ErrPermission) {
		return nil, err
	}
	return m, atomicfile.SyncDir(string(dir))
}
