package server

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/dirformat"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
)

// restoreRemedy explains how to recover from a damaged data directory. It names no path, because
// /readyz shows it to unauthenticated clients.
const restoreRemedy = `restore a backup: stop the server, run "freehold restore FILE --data NEW_DIR", and start it with --data NEW_DIR`

// explainDamage adds the remedies to an error that is due to a damaged data directory.
func explainDamage(err error) error {
	if !errors.Is(err, store.ErrCorrupt) && !errors.Is(err, secrets.ErrMismatch) {
		return err
	}
	if !sqlite.HasRemedy(err) {
		err = fmt.Errorf("%w; %s", err, restoreRemedy)
	}
	return fmt.Errorf("%w; or, to start a new installation, set --data to an empty directory", err)
}

// used reports whether the directory has files that a server creates only after its database. Dangling
// links and empty mount points do not count, because an operator may have prepared them.
func (d DataDir) used() bool {
	if _, err := os.Stat(d.rootKey()); err == nil {
		return true
	}
	entries, _ := os.ReadDir(d.runs())
	return slices.ContainsFunc(entries, func(e os.DirEntry) bool { return e.Name() != "lost+found" })
}

// checkRootKey returns an error if the next start would not find the root secret that is in use.
func (s *Server) checkRootKey(ctx context.Context) (string, error) {
	if s.config.storage().hasExternalKey() {
		root, err := s.config.storage().externalKey()
		if err == nil && !root.Equal(s.rootKey) {
			err = errors.New("--root-key-file has changed; the server cannot start again until you put the key back")
		}
		return "", err
	}
	err := s.Store.View(ctx, func(r store.Reader) error { return secrets.Check(r, s.config.Data.rootKey()) })
	if _, unreadable := errors.AsType[*os.PathError](err); unreadable || errors.Is(err, secrets.ErrMismatch) {
		return "", fmt.Errorf("%w; the server cannot start again without it: before you restart, put the file back, "+
			`from a copy or from the directory that "freehold restore FILE --data NEW_DIR" creates`, err)
	}
	if err != nil {
		return "not checked: the database cannot be read", nil //nolint:nilerr // the store's check reports it
	}
	return "", nil
}

// checkNotReplica returns an error if a replica has used the directory. Its SQLite database, if it
// has one, is then from before the move to PostgreSQL.
func (d DataDir) checkNotReplica() error {
	if d.isReplica() {
		return fmt.Errorf("%s belongs to an installation on PostgreSQL: set --database-url or FREEHOLD_DATABASE_URL; "+
			"to use SQLite in it anyway, delete %s", d, d.replica())
	}
	return nil
}

// openStore opens the database. It creates one only in a directory that has never had one.
func (d DataDir) openStore(ctx context.Context, kinds []store.Kind, logger *slog.Logger) (store.Store, error) {
	if err := d.checkNotReplica(); err != nil {
		return nil, err
	}
	return sqlite.Open(ctx, d.database(), sqlite.Options{
		Kinds: kinds, Logger: logger, MustExist: d.used(), Reserve: true, Intact: intact, Remedy: restoreRemedy,
	})
}

// intact implements [sqlite.Options.Intact] for the values that can span several pages.
func intact(name string, data []byte) bool {
	if digest, ok := strings.CutPrefix(name, hub.ConfigBlob("")); ok {
		return hubv1.Digest(string(data)) == digest
	}
	isJSON := name == "audit" || name == "idempotency" || apply.HoldsJSON(name)
	return !isJSON || json.Valid(data)
}

// verifyDatabase returns an error unless the database at path is intact, has been set up by a
// server and passes checkKey.
func verifyDatabase(ctx context.Context, path string, checkKey func(store.Reader) error) error {
	if err := sqlite.Verify(ctx, path, intact); err != nil {
		return err
	}
	return sqlite.Inspect(ctx, path, kinds(), func(r store.Reader) error {
		_, users, err := identity.Users.List(r, store.Query{Limit: 1})
		if err != nil {
			return err
		}
		if users == 0 {
			return fmt.Errorf("%w: it has no users", store.ErrCorrupt)
		}
		return checkKey(r)
	})
}

// replicaFormat covers the data directory of a replica, which has no database to hold a version.
var replicaFormat = dirformat.Format{
	Program:   "server",
	Version:   sqlstore.SchemaVersion,
	HasState:  func(dir string) (bool, error) { return DataDir(dir).isReplica(), nil },
	StartOver: "start over with an empty data directory and an empty database",
}

func (d DataDir) isReplica() bool {
	_, err := os.Stat(d.replica())
	return err == nil
}

// CheckVersion returns an error if the directory or its database has an unsupported format.
// Call it before writing to the directory, so that such a directory stays untouched.
func (d DataDir) CheckVersion() error {
	if d.isReplica() {
		if err := replicaFormat.Check(string(d)); err != nil {
			return err
		}
	}
	if err := sqlite.CheckVersion(d.database()); err != nil {
		return fmt.Errorf("open store %s: %w", d.database(), err)
	}
	return nil
}

// requireDatabase returns an error unless the directory has a database in the supported format.
func (d DataDir) requireDatabase() error {
	if err := d.checkNotReplica(); err != nil {
		return err
	}
	_, err := os.Stat(d.database())
	switch {
	case err == nil:
		return d.CheckVersion()
	case errors.Is(err, os.ErrNotExist) && d.used():
		return explainDamage(fmt.Errorf("%w: %s is missing", store.ErrCorrupt, d.database()))
	case errors.Is(err, os.ErrPermission):
		return fmt.Errorf("cannot read %s; run this command as the server's user: %w", d, err)
	}
	// The package keeps the server's data below the default directory.
	packaged := d.Join("server")
	if info, statErr := os.Stat(packaged); statErr == nil && info.IsDir() {
		return fmt.Errorf("no server database in %s; did you mean --data %s?", d, packaged)
	}
	return fmt.Errorf("no server database in %s; check --data: %w", d, err)
}

// writeRetry is the interval at which a write that did not fit on the disk at startup is repeated.
const writeRetry = 2 * time.Second

// writeEventually performs a startup write that reads do not depend on. On a full disk, a worker
// repeats it until it succeeds. Neither a full disk nor corruption is returned as an error, because
// the store's health check reports them.
func (s *Server) writeEventually(ctx context.Context, write func(context.Context) error) error {
	err := write(ctx)
	if errors.Is(err, store.ErrFull) {
		s.workers = append(s.workers, func(ctx context.Context) error {
			for {
				select {
				case <-ctx.Done():
					return nil
				case <-time.After(writeRetry):
				}
				if write(ctx) == nil {
					return nil
				}
			}
		})
	} else if !errors.Is(err, store.ErrCorrupt) {
		return err
	}
	return nil
}
