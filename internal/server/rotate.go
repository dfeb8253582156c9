package server

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"strings"
	"syscall"
	"time"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/backups"
	"freehold.dev/freehold/internal/atlas/hosts"
	"freehold.dev/freehold/internal/atlas/pools"
	"freehold.dev/freehold/internal/atlas/streamnodes"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/fleet"
	"freehold.dev/freehold/internal/hub/idempotency"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/lease"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/settings"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/notify"
)

// Rotation configures [RotateRootKey] and [RotateTLSKey].
type Rotation struct {
	Storage
	// NewKeyFile, if set, holds the new key. Otherwise one is generated.
	NewKeyFile string
	// Force allows the rotation although some VMs have yet to enroll as stream nodes, which they then cannot.
	Force bool
}

// rotatedBlob holds the time at which a key of the server was last rotated, in RFC 3339 format.
const rotatedBlob = "system/rotated-at"

// RotateRootKey replaces the root key, reseals all stored secrets, ends all sessions and revokes unused
// enrollment tokens, in one transaction. It fails if a server is running. After an interruption, call it again.
//
// A key that the operator supplies to the server needs r.NewKeyFile, so that the new one cannot be lost.
func RotateRootKey(ctx context.Context, r Rotation) error {
	next, err := r.newRootKey()
	if err != nil {
		return err
	}
	if r.hasExternalKey() {
		rotated := Storage{Data: r.Data, DatabaseURL: r.DatabaseURL, RootKey: string(next.Export())}
		if rotated.matchesDatabase(ctx) && !r.matchesDatabase(ctx) {
			return nil // an interrupted call has committed
		}
	}
	return r.whileStopped(ctx, func(ctx context.Context, s store.Store, root *secrets.Root) error {
		if !r.hasExternalKey() {
			if err := next.Stage(r.Data.rootKey()); err != nil {
				return err
			}
		}
		err := s.Update(ctx, func(tx store.Tx) error {
			if err := r.checkStreamNodes(tx); err != nil {
				return err
			}
			err := root.Rotate(tx, next,
				resealTLSKey, apply.Reseal, backups.Reseal, fleet.Reseal, hosts.Reseal, idempotency.Reseal, notify.Reseal, pools.Reseal)
			if err != nil {
				return err
			}
			return errors.Join(revokeEnrollments(tx), identity.EndSessions(tx), recordRotation(tx, "rotate-root-key"))
		})
		if err != nil || r.hasExternalKey() {
			return err
		}
		_, err = secrets.Open(ctx, s, r.Data.rootKey()) // moves the staged key into place
		return err
	})
}

func (r Rotation) newRootKey() (*secrets.Root, error) {
	if r.NewKeyFile == "" && r.hasExternalKey() {
		return nil, errors.New(`--new-key-file is required when you supply the root key; create the file with "openssl rand -base64 32", and keep it`)
	}
	if r.NewKeyFile == "" {
		return secrets.Generate()
	}
	text, err := os.ReadFile(r.NewKeyFile)
	if err != nil {
		return nil, fmt.Errorf("--new-key-file: %w", err)
	}
	return secrets.Parse("--new-key-file "+r.NewKeyFile, text)
}

func resealTLSKey(tx store.Tx, reseal secrets.Resealer) error {
	return reseal.Blob(tx, tlsKeyBlob, tlsKeyBlob)
}

// RotateTLSKey replaces the key of the self-signed certificate with one that the old key endorses, and
// returns the new fingerprint. It fails if a server is running. An interruption leaves either key.
func RotateTLSKey(ctx context.Context, r Rotation) (fingerprint string, err error) {
	var next []byte
	if r.NewKeyFile != "" {
		if next, err = os.ReadFile(r.NewKeyFile); err != nil {
			return "", fmt.Errorf("--new-key-file: %w", err)
		}
		if len(next) == 0 {
			return "", fmt.Errorf("--new-key-file: %s is empty", r.NewKeyFile)
		}
	}
	err = r.whileStopped(ctx, func(ctx context.Context, s store.Store, root *secrets.Root) error {
		var key []byte
		err := s.Update(ctx, func(tx store.Tx) error {
			current, err := r.readTLSKey(tx, root)
			if err != nil {
				return err
			}
			if err := r.checkStreamNodes(tx); err != nil {
				return err
			}
			if key, fingerprint, err = pki.RotateServingKey(current, next, time.Now()); err != nil {
				return err
			}
			if r.DatabaseURL != "" {
				if err := tx.PutBlob(tlsKeyBlob, root.Seal(key, tlsKeyBlob)); err != nil {
					return fmt.Errorf("store the new TLS key: %w", err)
				}
			}
			return recordRotation(tx, "rotate-tls-key")
		})
		if err != nil || r.DatabaseURL != "" {
			return err
		}
		return pki.SetServingKey(string(r.Data), key)
	})
	return fingerprint, err
}

// readTLSKey returns the key of the self-signed certificate.
func (st Storage) readTLSKey(r store.Reader, root *secrets.Root) (key []byte, err error) {
	if st.DatabaseURL == "" {
		key, err = os.ReadFile(st.Data.Join("tls.key"))
	} else {
		key, err = unsealTLSKey(r, root)
	}
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, store.ErrNotFound) {
		return nil, errors.New("the server has no self-signed certificate; with --plain-http, as in the sandbox, it needs none; " +
			"if it uses --tls-cert and --tls-key, replace those files, which it reloads")
	}
	if err != nil {
		return nil, fmt.Errorf("read the TLS key: %w", err)
	}
	return key, nil
}

// whileStopped calls f with the store and its root key, and keeps any server from leading meanwhile.
func (st Storage) whileStopped(ctx context.Context, f func(context.Context, store.Store, *secrets.Root) error) (err error) {
	if err := st.requireDatabase(ctx); err != nil {
		return err
	}
	if st.DatabaseURL == "" {
		if err := st.Data.checkUser(); err != nil {
			return err
		}
	}
	logger, err := settings.Logger("warn")
	if err != nil {
		return err
	}
	defer func() { err = explainDamage(err) }()
	s, err := st.openStore(ctx, kinds(), logger) // locks an SQLite database
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.Close()) }()
	root, err := st.openRootKey(ctx, s)
	if err != nil {
		return err
	}
	if st.DatabaseURL == "" {
		if err := verifyDatabase(ctx, st.Data.database(), st.checkKey); err != nil {
			return err
		}
		return f(ctx, s, root)
	}
	term, err := acquireLease(ctx, s, logger)
	if err != nil {
		return err
	}
	defer term.Release(ctx)
	termCtx, cancel := term.Bind(ctx)
	defer cancel()
	return f(termCtx, lease.Fence(s), root)
}

// acquireLease takes the leader's lease. It waits long enough for that of a killed replica to expire.
func acquireLease(ctx context.Context, s store.Store, logger *slog.Logger) (*lease.Term, error) {
	const patience = lease.Duration + 2*time.Second
	elector := lease.NewElector(s, logger)
	waitCtx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	term, err := elector.Acquire(waitCtx, lease.Holder{Name: "key-rotation"})
	if err != nil && ctx.Err() == nil {
		return nil, fmt.Errorf("a replica is still running after %s; stop all of them first", patience)
	}
	return term, err
}

// checkUser returns an error if files that this process creates would be unreadable to the server.
func (d DataDir) checkUser() error {
	info, err := os.Stat(d.database())
	if err != nil {
		return fmt.Errorf("find the server's user: %w", err)
	}
	owner := info.Sys().(*syscall.Stat_t).Uid
	if int(owner) != os.Geteuid() {
		return fmt.Errorf(`%s belongs to another user, who could not read the new key; run this command with "sudo -u '#%d'"`, d.database(), owner)
	}
	return nil
}

// checkStreamNodes returns an error if VMs have yet to enroll as stream nodes, unless r.Force is set. Their
// user data has a token and a fingerprint that a rotation invalidates.
func (r Rotation) checkStreamNodes(db store.Reader) error {
	waiting, err := (&streamnodes.Service{Nodes: hubNodes{}}).Unenrolled(db)
	if err != nil || len(waiting) == 0 || r.Force {
		return err
	}
	return fmt.Errorf("these VMs have yet to enroll as stream nodes, and could not do so afterward: %s; "+
		"start the server and wait for them, or add --force and then replace them or enroll them by hand", atlas.Abbreviate(waiting, 10))
}

// revokeEnrollments revokes the unused enrollment tokens. The old root key derives those of VMs, and decrypts
// the others from the responses that are stored for retries.
func revokeEnrollments(tx store.Tx) error {
	nodes, _, err := hub.Nodes.List(tx, store.Query{})
	if err != nil {
		return fmt.Errorf("list nodes: %w", err)
	}
	for _, node := range nodes {
		if e := node.Status.Enrollment; e == nil || e.UsedBy != "" {
			continue
		}
		node.Status.Enrollment = nil
		if err := hub.Nodes.Update(tx, node); err != nil {
			return fmt.Errorf("revoke the enrollment token of node %s: %w", node.Name, err)
		}
	}
	return nil
}

func recordRotation(tx store.Tx, action string) error {
	now := time.Now().UTC()
	entry := audit.Entry{Time: now, Principal: "system:local", Action: action, Kind: "server", Outcome: audit.Accepted}
	if err := errors.Join(audit.Append(tx, entry), tx.PutBlob(rotatedBlob, []byte(now.Format(time.RFC3339)))); err != nil {
		return fmt.Errorf("record the rotation: %w", err)
	}
	return nil
}

// lastRotation returns when a key of the server was last rotated, or the zero time.
func lastRotation(r store.Reader) (time.Time, error) {
	text, err := r.Blob(rotatedBlob)
	if errors.Is(err, store.ErrNotFound) {
		return time.Time{}, nil
	}
	if err != nil {
		return time.Time{}, fmt.Errorf("read %s: %w", rotatedBlob, err)
	}
	return time.Parse(time.RFC3339, strings.TrimSpace(string(text)))
}

// rootKeyCheckInterval is how long a replica that has missed a rotation can still accept the old key.
const rootKeyCheckInterval = 5 * time.Second

// watchRootKey stops a replica that was paused or cut off during a rotation.
func (s *Server) watchRootKey(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(rootKeyCheckInterval):
		}
		if err := s.Store.View(ctx, s.rootKey.Check); errors.Is(err, secrets.ErrWrongKey) {
			return err
		}
	}
}
