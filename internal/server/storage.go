package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/postgres"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
)

// Storage locates the database and the root key of an installation. The fields are those of [Config].
type Storage struct {
	Data        DataDir `koanf:"data"`
	DatabaseURL string  `koanf:"database-url"`
	RootKey     string  `koanf:"root-key"`
	RootKeyFile string  `koanf:"root-key-file"`
}

func (c *Config) storage() Storage {
	return Storage{Data: c.Data, DatabaseURL: c.DatabaseURL, RootKey: c.RootKey, RootKeyFile: c.RootKeyFile}
}

func (st Storage) hasExternalKey() bool { return st.RootKey != "" || st.RootKeyFile != "" }

// externalKey returns the root key that the operator has supplied, or nil if it is the one in the data
// directory.
func (st Storage) externalKey() (*secrets.Root, error) {
	switch {
	case st.RootKey != "" && st.RootKeyFile != "":
		return nil, errors.New("FREEHOLD_ROOT_KEY cannot be combined with --root-key-file")
	case st.RootKey != "":
		return secrets.Parse("FREEHOLD_ROOT_KEY", []byte(st.RootKey))
	case st.RootKeyFile != "":
		text, err := os.ReadFile(st.RootKeyFile)
		if err != nil {
			return nil, fmt.Errorf("--root-key-file: %w", err)
		}
		return secrets.Parse("--root-key-file "+st.RootKeyFile, text)
	case st.DatabaseURL != "":
		return nil, errors.New(`--database-url requires FREEHOLD_ROOT_KEY or --root-key-file; use the installation's key or, only for a new installation, generate one with "openssl rand -base64 32"`)
	}
	return nil, nil
}

// checkKey returns an error unless the root key belongs to the database that r reads.
func (st Storage) checkKey(r store.Reader) error {
	root, err := st.externalKey()
	switch {
	case err != nil:
		return err
	case root == nil:
		return secrets.Check(r, st.Data.rootKey())
	default:
		return root.Check(r)
	}
}

// matchesDatabase reports whether the database can be read, and the root key belongs to it.
func (st Storage) matchesDatabase(ctx context.Context) bool {
	if st.requireDatabase(ctx) != nil { // for PostgreSQL, this checks the key
		return false
	}
	return st.DatabaseURL != "" || sqlite.Inspect(ctx, st.Data.database(), nil, st.checkKey) == nil
}

// requireDatabase returns an error unless the installation exists. It creates nothing.
func (st Storage) requireDatabase(ctx context.Context) error {
	if _, err := st.externalKey(); err != nil {
		return err
	}
	if st.DatabaseURL == "" {
		return st.Data.requireDatabase()
	}
	if err := st.Data.CheckVersion(); err != nil {
		return fmt.Errorf("--data: %w", err)
	}
	if err := postgres.Export(ctx, st.DatabaseURL, func(s sqlstore.Source) error { return s.Inspect(nil, st.checkKey) }); err != nil {
		return fmt.Errorf("--database-url: %w", err)
	}
	return nil
}

// openStore opens or creates the database.
func (st Storage) openStore(ctx context.Context, kinds []store.Kind, logger *slog.Logger) (store.Store, error) {
	if _, err := st.externalKey(); err != nil {
		return nil, err
	}
	if staged, _ := fspath.Glob(string(st.Data), restoreStaging); len(staged) > 0 {
		return nil, fmt.Errorf("a restore into %s has not finished: if it was interrupted, empty the directory and restore again", st.Data)
	}
	if st.DatabaseURL == "" {
		return st.Data.openStore(ctx, kinds, logger)
	}
	// A replica does not read an SQLite database, but it would use the other files beside it.
	if err := st.Data.CheckVersion(); err != nil {
		return nil, fmt.Errorf("--data: %w", err)
	}
	s, err := postgres.Open(ctx, st.DatabaseURL, sqlstore.Options{Kinds: kinds, Logger: logger})
	if err != nil {
		return nil, fmt.Errorf("--database-url: %w", err)
	}
	return s, nil
}

// openRootKey returns the root key of s. It binds a new database to the key that the operator has
// supplied or, if there is none, to a new key.
func (st Storage) openRootKey(ctx context.Context, s store.Store) (*secrets.Root, error) {
	root, err := st.externalKey()
	if err != nil {
		return nil, err
	}
	if root == nil {
		return secrets.Open(ctx, s, st.Data.rootKey())
	}
	if err := s.View(ctx, root.Load); !errors.Is(err, secrets.ErrUnbound) {
		return root, err
	}
	if _, err := os.Stat(st.Data.database()); err == nil && st.DatabaseURL != "" {
		return nil, fmt.Errorf(`--database-url names an empty database, but %s holds an installation: move it with "freehold backup" and "freehold restore --database-url", or set --data to an empty directory`, st.Data)
	}
	return root, s.Update(ctx, root.Bind)
}

// tlsKeyBlob holds the sealed key of the self-signed certificate in a PostgreSQL database.
const tlsKeyBlob = "system/tls-key"

// buildTLS loads or creates the serving certificate.
func (s *Server) buildTLS(ctx context.Context) error {
	if s.config.PlainHTTP {
		return nil
	}
	if s.config.DatabaseURL != "" && s.config.TLSCert == "" {
		if err := s.shareTLSKey(ctx); err != nil {
			return fmt.Errorf("share the key of the self-signed certificate: %w", err)
		}
	}
	certificate, err := s.config.certificate(s.Logger)
	if err != nil {
		return err
	}
	s.tls = certificate.Config()
	s.fingerprint = certificate.Fingerprint()
	s.addHealthCheck("certificate", certificate.Health)
	return nil
}

// shareTLSKey gives this replica the TLS key that all replicas use, so that they have one fingerprint.
// If the database has no such key yet, it stores this replica's.
func (s *Server) shareTLSKey(ctx context.Context) error {
	var key []byte
	err := s.Store.Update(ctx, func(tx store.Tx) (err error) {
		key, err = unsealTLSKey(tx, s.rootKey)
		if !errors.Is(err, store.ErrNotFound) {
			return err
		}
		if key, err = pki.ServingKey(string(s.config.Data)); err != nil {
			return err
		}
		return tx.PutBlob(tlsKeyBlob, s.rootKey.Seal(key, tlsKeyBlob))
	})
	if err != nil {
		return err
	}
	return pki.SetServingKey(string(s.config.Data), key)
}

// unsealTLSKey returns the TLS key that replicas share, or [store.ErrNotFound].
func unsealTLSKey(r store.Reader, root *secrets.Root) ([]byte, error) {
	sealed, err := r.Blob(tlsKeyBlob)
	if err != nil {
		return nil, err
	}
	key, err := root.Unseal(sealed, tlsKeyBlob)
	if err != nil {
		return nil, fmt.Errorf("unseal %s: %w", tlsKeyBlob, err)
	}
	return key, nil
}
