package server

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"freehold.dev/freehold/internal/atlas/backups"
	"freehold.dev/freehold/internal/atlas/vms"
	"freehold.dev/freehold/internal/backup"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/snapshots"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/hub/fleet"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/lease"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/settings"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/postgres"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
)

// Backup writes a snapshot of an installation to file, encrypted if passphrase is not empty. Servers
// may be running. version is recorded in the manifest. If the data is damaged, file is left unchanged.
//
// Whatever the backend, the archive holds the files of a data directory with SQLite.
func Backup(ctx context.Context, st Storage, file, passphrase, version string) (*backup.Manifest, error) {
	if err := st.requireDatabase(ctx); err != nil {
		return nil, err
	}
	dir := st.Data
	file, err := fspath.Target(file)
	if err == nil {
		file, err = fspath.Abs(file)
	}
	if err != nil {
		return nil, fmt.Errorf("write backup: %w", err)
	}
	// Stage the unencrypted copy beside file. If the backup is encrypted, that directory may be
	// untrusted, so use the temporary directory instead.
	parent := filepath.Dir(file)
	if passphrase != "" && !strings.HasPrefix(file, string(dir)+"/") {
		parent = os.TempDir()
	}
	if len(parent) > settings.MaxDataDir { // too long for SQLite
		parent = string(dir)
	}
	if err := dir.checkBackupSpace(parent, filepath.Dir(file)); err != nil {
		return nil, fmt.Errorf("write backup: %w", err)
	}
	staging, err := os.MkdirTemp(parent, ".freehold-backup-*")
	if err != nil {
		return nil, fmt.Errorf("write backup: %w", err)
	}
	defer func() { _ = os.RemoveAll(staging) }()
	// Read spooled states before the database: a state that moves from the spool to the database in
	// between is then copied twice instead of being missed.
	spooled, err := apply.Leftovers(dir.runs())
	if err != nil {
		return nil, fmt.Errorf("read spooled states: %w", err)
	}
	m := &backup.Manifest{Program: "freehold " + version, CreatedAt: time.Now().UTC()}
	copied := DataDir(staging)
	if err := snapshot(ctx, st, copied.database()); err != nil {
		return nil, fmt.Errorf("%s was not written: %w", file, explainDamage(err))
	}
	// The keys stay in memory, so that a crash leaves no copy of them.
	root, err := st.externalKey()
	if root == nil && err == nil {
		root, err = Storage{RootKeyFile: dir.rootKey()}.externalKey()
	}
	if err != nil {
		return nil, err
	}
	// The key may have been rotated since the snapshot.
	if err := sqlite.Inspect(ctx, copied.database(), nil, root.Check); err != nil {
		return nil, fmt.Errorf("%s was not written: %w", file, err)
	}
	m.AddBytes(rootKeyName, root.Export())
	if st.DatabaseURL == "" {
		err = addCertificate(m, dir)
	} else {
		// The file may be missing, because the command can run on a machine that is not a replica.
		replica, _ := os.ReadFile(dir.replica())
		err = copied.edit(ctx, func(tx store.Tx) error {
			outdated, err := apply.Disown(tx, strings.TrimSpace(string(replica)))
			for _, uid := range outdated {
				delete(spooled, uid)
			}
			return errors.Join(err, lease.Reset(tx), moveTLSKey(tx, root, m))
		})
	}
	if err != nil {
		return nil, err
	}
	if err := m.Add(databaseName, copied.database()); err != nil {
		return nil, err
	}
	if err := sqlite.Inspect(ctx, copied.database(), kinds(), func(r store.Reader) error { return addSpooled(m, r, dir, spooled) }); err != nil {
		return nil, err
	}
	return m, m.Write(file, passphrase)
}

// snapshot copies the database to an SQLite file. An SQLite original is verified first, because
// copying can hide damage. The copy is always verified, because the original may change meanwhile.
func snapshot(ctx context.Context, st Storage, to string) (err error) {
	if st.DatabaseURL != "" {
		err = postgres.Export(ctx, st.DatabaseURL, func(s sqlstore.Source) error { return sqlite.Import(to, s) })
	} else {
		if err := verifyDatabase(ctx, st.Data.database(), st.checkKey); err != nil {
			return err
		}
		err = sqlite.Snapshot(ctx, st.Data.database(), to)
	}
	if err != nil {
		return err
	}
	return verifyDatabase(ctx, to, st.checkKey)
}

// addCertificate adds the self-signed certificate in dir, if there is one.
func addCertificate(m *backup.Manifest, dir DataDir) error {
	for _, name := range []string{"tls.key", "tls.crt"} {
		if err := m.Add(name, dir.Join(name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// moveTLSKey moves the key that replicas share, if any, from a copy of their database to m.
func moveTLSKey(tx store.Tx, root *secrets.Root, m *backup.Manifest) error {
	key, err := unsealTLSKey(tx, root)
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	m.AddBytes("tls.key", key)
	return tx.DeleteBlob(tlsKeyBlob)
}

// addSpooled adds the states in dir whose tenants exist in the database that r reads.
func addSpooled(m *backup.Manifest, r store.Reader, dir DataDir, spooled map[string][]tofu.Leftover) error {
	for uid, states := range spooled {
		known, err := apply.HasRecords(r, uid)
		if err != nil {
			return err
		}
		if !known {
			continue
		}
		for _, state := range states {
			name, err := filepath.Rel(string(dir), state.Path)
			if err != nil {
				return err
			}
			m.AddBytes(filepath.ToSlash(name), state.Body)
		}
	}
	return nil
}

// prepareForPostgres seals the TLS key in dir into its database, where all replicas can read it.
func prepareForPostgres(ctx context.Context, dir DataDir) error {
	root, err := Storage{RootKeyFile: dir.rootKey()}.externalKey()
	if err != nil {
		return err
	}
	key, err := os.ReadFile(dir.Join("tls.key"))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	return dir.edit(ctx, func(tx store.Tx) error { return tx.PutBlob(tlsKeyBlob, root.Seal(key, tlsKeyBlob)) })
}

// importDatabase copies the database in dir to the empty PostgreSQL database at url.
func importDatabase(ctx context.Context, dir DataDir, url string) error {
	// Keep the import's error away from Export, which would add the temporary path to its message.
	var importErr error
	err := sqlite.Export(ctx, dir.database(), func(s sqlstore.Source) error {
		importErr = postgres.Import(ctx, url, s)
		return nil
	})
	return errors.Join(importErr, err)
}

// edit runs one update on the database in a staging directory. To use objects, f needs all kinds.
func (d DataDir) edit(ctx context.Context, f func(store.Tx) error, kinds ...store.Kind) error {
	s, err := sqlite.Open(ctx, d.database(), sqlite.Options{MustExist: true, Kinds: kinds})
	if err != nil {
		return err
	}
	return errors.Join(s.Update(ctx, f), s.Close())
}

// restoreStaging matches the directory that an unfinished restore has in the data directory.
const restoreStaging = ".restore-*"

// Restore verifies and extracts a backup into the data directory, which must be empty or not exist,
// and into the PostgreSQL database, if any, which must be empty. If st has a root key, it must match the
// backup. Otherwise the backup's key is written to the data directory.
//
// If the backup or the database has an unsupported format, Restore writes nothing.
func Restore(ctx context.Context, st Storage, file, passphrase string) (*backup.Manifest, error) {
	archive, err := backup.Open(file, passphrase)
	if err != nil {
		return nil, fmt.Errorf("restore %s: %w", file, err)
	}
	defer archive.Close()
	if st.DatabaseURL != "" {
		if err := postgres.CheckVersion(ctx, st.DatabaseURL); err != nil {
			return nil, fmt.Errorf("restore %s: --database-url: %w", file, err)
		}
	}
	dir := st.Data
	if err := os.MkdirAll(string(dir), 0o700); err != nil {
		return nil, fmt.Errorf("--data: %w", err)
	}
	entries, err := os.ReadDir(string(dir))
	if err != nil {
		return nil, fmt.Errorf("--data: %w", err)
	}
	if i := slices.IndexFunc(entries, func(e fs.DirEntry) bool { return e.Name() != "lost+found" }); i >= 0 {
		return nil, fmt.Errorf("%s is not empty (it contains %s); set --data to a new or empty directory",
			string(dir), entries[i].Name())
	}
	staging, err := os.MkdirTemp(string(dir), restoreStaging)
	if err != nil {
		return nil, fmt.Errorf("create staging directory: %w", err)
	}
	defer func() { _ = os.RemoveAll(staging) }()
	m, err := archive.Extract(staging)
	if err != nil {
		return nil, fmt.Errorf("restore %s: %w", file, err)
	}
	staged := Storage{Data: DataDir(staging)}
	if err := verifyDatabase(ctx, staged.Data.database(), staged.checkKey); err != nil {
		return nil, fmt.Errorf("restore %s: the backup is unusable; try an earlier one: %w", file, err)
	}
	if st.hasExternalKey() {
		// The backup's own root key will be discarded, so the operator's must match the database.
		if err := sqlite.Inspect(ctx, staged.Data.database(), nil, st.checkKey); err != nil {
			return nil, fmt.Errorf("restore %s: %w", file, err)
		}
	}
	if err := sqlite.BumpRevision(ctx, filepath.Join(staging, databaseName)); err != nil {
		return nil, fmt.Errorf("restore %s: %w", file, err)
	}
	if entries, err = os.ReadDir(staging); err != nil {
		return nil, fmt.Errorf("list restored files: %w", err)
	}
	markRestored := func(tx store.Tx) error {
		return errors.Join(
			vms.MarkRestored(tx), backups.MarkRestored(tx), snapshots.MarkRestored(tx),
			fleet.MarkRestored(tx), ledger.MarkRestored(tx, time.Now()),
		)
	}
	if err := staged.Data.edit(ctx, markRestored, kinds()...); err != nil {
		return nil, fmt.Errorf("restore %s: %w", file, err)
	}
	if st.DatabaseURL != "" {
		if err := prepareForPostgres(ctx, staged.Data); err != nil {
			return nil, fmt.Errorf("restore %s: %w", file, err)
		}
	}
	for _, e := range entries {
		keptElsewhere := e.Name() == rootKeyName && st.hasExternalKey()
		if e.Name() == databaseName || keptElsewhere {
			continue
		}
		if err := os.Rename(filepath.Join(staging, e.Name()), dir.Join(e.Name())); err != nil {
			return nil, fmt.Errorf("move %s into place: %w", e.Name(), err)
		}
	}
	// Move the database last, so that an interrupted restore never looks complete.
	if err := atomicfile.SyncDir(string(dir)); err != nil {
		return nil, err
	}
	if st.DatabaseURL != "" {
		err := importDatabase(ctx, staged.Data, st.DatabaseURL)
		if err != nil && !errors.Is(err, store.ErrOutcomeUnknown) {
			for _, e := range entries {
				_ = os.RemoveAll(dir.Join(e.Name())) // Undo the restore: the directory was empty before.
			}
		}
		if err != nil {
			return nil, fmt.Errorf("restore %s: --database-url: %w", file, err)
		}
	} else if err := os.Rename(filepath.Join(staging, databaseName), dir.database()); err != nil {
		return nil, fmt.Errorf("move the database into place: %w", err)
	}
	// Sync the parent in case Restore created the directory. Ignore a permission error, which
	// implies that the directory already existed.
	if err := atomicfile.SyncDir(dir.Join("..")); err != nil && !errors.Is(err, fs.ErrPermission) {
		return nil, err
	}
	return m, atomicfile.SyncDir(string(dir))
}
