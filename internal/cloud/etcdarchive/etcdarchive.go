// Package etcdarchive keeps etcd snapshots in a blob store, encrypted and verified. It never holds a
// whole snapshot in memory.
package etcdarchive

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"io"

	"filippo.io/age"

	"freehold.dev/freehold/internal/kernel/blob"
)

// ErrCorrupt means that a snapshot is truncated or was modified, so reading it again will not help.
var ErrCorrupt = errors.New("the snapshot is truncated or corrupt")

// workFactor is low because the passphrases are 256-bit keys, which stretching cannot strengthen.
const workFactor = 10

// Archive stores snapshots as age files. Each has its own passphrase, derived from its blob key, so
// that nothing but the root key is needed to read it, and no blob can stand in for another.
type Archive struct {
	Blobs blob.Store
	// DeriveKey derives a secret from the server's root key.
	DeriveKey func(use string) []byte
	// RetiredKeys, if set, returns what DeriveKey returned before each rotation of the root key.
	RetiredKeys func(use string) [][]byte
}

func keyUse(key string) string { return "etcd snapshot " + key }

// identities returns the keys that may have encrypted a snapshot.
func (a *Archive) identities(key string) (identities []age.Identity, _ error) {
	secrets := [][]byte{a.DeriveKey(keyUse(key))}
	if a.RetiredKeys != nil {
		secrets = append(secrets, a.RetiredKeys(keyUse(key))...)
	}
	for _, secret := range secrets {
		identity, err := age.NewScryptIdentity(hex.EncodeToString(secret))
		if err != nil {
			return nil, fmt.Errorf("derive the key of snapshot %s: %w", key, err)
		}
		identity.SetMaxWorkFactor(workFactor)
		identities = append(identities, identity)
	}
	return identities, nil
}

// Put stores a snapshot. It stores nothing unless the snapshot is complete.
func (a *Archive) Put(ctx context.Context, key string, snapshot io.Reader) error {
	recipient, err := age.NewScryptRecipient(hex.EncodeToString(a.DeriveKey(keyUse(key))))
	if err != nil {
		return fmt.Errorf("derive the key of snapshot %s: %w", key, err)
	}
	recipient.SetWorkFactor(workFactor)
	encrypted, err := age.EncryptReader(&verifier{r: snapshot, hash: sha256.New()}, recipient)
	if err != nil {
		return fmt.Errorf("encrypt snapshot %s: %w", key, err)
	}
	return a.Blobs.Put(ctx, key, encrypted)
}

// Open returns a decrypted snapshot, which the caller must close, or [blob.ErrNotFound]. Reading
// ends with io.EOF only if the snapshot is intact.
func (a *Archive) Open(ctx context.Context, key string) (io.ReadCloser, error) {
	identities, err := a.identities(key)
	if err != nil {
		return nil, err
	}
	body, err := a.Blobs.Get(ctx, key)
	if err != nil {
		return nil, err
	}
	d := &decrypter{source: source{r: body}, Closer: body}
	plain, err := age.Decrypt(&d.source, identities...)
	if err != nil {
		return nil, errors.Join(d.explain(err), body.Close())
	}
	d.plain = &verifier{r: plain, hash: sha256.New()}
	return d, nil
}

// Copy writes a decrypted snapshot to w and returns its size.
func (a *Archive) Copy(ctx context.Context, w io.Writer, key string) (int64, error) {
	r, err := a.Open(ctx, key)
	if err != nil {
		return 0, err
	}
	defer func() { _ = r.Close() }()
	return io.Copy(w, r)
}

// source remembers the blob store's error, to tell a failed download from a damaged blob.
type source struct {
	r   io.Reader
	err error
}

func (s *source) Read(p []byte) (int, error) {
	n, err := s.r.Read(p)
	if err != nil && !errors.Is(err, io.EOF) {
		s.err = err
	}
	return n, err
}

type decrypter struct {
	io.Closer
	source source
	plain  io.Reader
}

func (d *decrypter) Read(p []byte) (int, error) {
	n, err := d.plain.Read(p)
	if err != nil && err != io.EOF { //nolint:errorlint // A wrapped EOF is a truncation.
		err = d.explain(err)
	}
	return n, err
}

func (d *decrypter) explain(err error) error {
	switch {
	case d.source.err != nil:
		return fmt.Errorf("read the snapshot: %w", d.source.err)
	case errors.Is(err, ErrCorrupt):
		return err
	case errors.As(err, new(*age.NoIdentityMatchError)):
		return fmt.Errorf("%w, or it was encrypted with a root key that this database has never had", ErrCorrupt)
	}
	return fmt.Errorf("%w: %s", ErrCorrupt, err.Error())
}

// verifier checks that a stream ends with the SHA-256 of the preceding bytes, as etcd's snapshots
// do. Talos ends the stream without an error if etcd fails partway.
type verifier struct {
	r    io.Reader
	hash hash.Hash
	tail []byte // the last bytes read, which are not hashed yet
	size int64
}

func (v *verifier) Read(p []byte) (int, error) {
	n, err := v.r.Read(p)
	v.size += int64(n)
	v.tail = append(v.tail, p[:n]...)
	if extra := len(v.tail) - sha256.Size; extra > 0 {
		v.hash.Write(v.tail[:extra])
		v.tail = append(v.tail[:0], v.tail[extra:]...)
	}
	if err == io.EOF && (v.size <= sha256.Size || !bytes.Equal(v.tail, v.hash.Sum(nil))) { //nolint:errorlint // as in io.Copy
		err = fmt.Errorf("%w: its checksum does not match after %d bytes", ErrCorrupt, v.size)
	}
	return n, err
}
