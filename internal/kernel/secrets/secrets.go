// Package secrets encrypts values in the database with a root secret that is kept outside it.
package secrets

import (
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"strings"

	"freehold.dev/freehold/internal/kernel/store"
)

// ErrMismatch means that the root secret is missing, malformed or not the database's.
var ErrMismatch = errors.New("root secret does not match the database")

// ErrWrongKey means that a secret from [Parse] is not the database's.
var ErrWrongKey = errors.New("is not the root key of this database")

// ErrUnbound means that the database has no root secret yet.
var ErrUnbound = errors.New("the database has not been set up by a server")

const (
	size = 32 // of the secret and derived keys, in bytes
	// checkBlob names a blob that is sealed for checkPurpose. A secret matches the database if it can
	// unseal this blob. Both constants are part of the stored format.
	checkBlob    = "system/root-key-check"
	checkPurpose = "root"
	// stagedSuffix marks the file of a secret that the database may not have recorded yet.
	stagedSuffix = ".new"
)

// Root derives keys from the root secret and seals values.
type Root struct {
	secret []byte
	aead   cipher.AEAD
	// source names where a secret from [Parse] came from.
	source string
	// retired holds the secrets that rotations have replaced, newest first.
	retired []*Root
}

// Parse returns the root secret in text, which is in base64 or hexadecimal. source says where
// the text came from, and is used in error messages.
func Parse(source string, text []byte) (*Root, error) {
	if secret, err := base64.StdEncoding.DecodeString(strings.TrimSpace(string(text))); err == nil && len(secret) == size {
		text = hex.AppendEncode(nil, secret)
	}
	root, err := parse(text)
	if err != nil {
		return nil, fmt.Errorf("%s must be %d bytes in base64, or %d hexadecimal digits", source, size, 2*size)
	}
	root.source = source
	return root, nil
}

// Check returns ErrWrongKey unless r is the root secret of the database, or ErrUnbound if the
// database has no root secret yet.
func (r *Root) Check(db store.Reader) error {
	sealed, err := readCheck(db)
	if err != nil {
		return err
	}
	if sealed == nil {
		return ErrUnbound
	}
	if _, err := r.aead.Open(nil, nil, sealed, []byte(checkPurpose)); err != nil { // a retired secret must not match
		return fmt.Errorf("%s %w: use the key with which the installation was created or, if that was rotated, the new one", r.source, ErrWrongKey)
	}
	return nil
}

// Bind is like [Root.Load], but makes r the root secret of a database that has none.
func (r *Root) Bind(tx store.Tx) error {
	if err := r.Load(tx); !errors.Is(err, ErrUnbound) {
		return err
	}
	return tx.PutBlob(checkBlob, r.Seal([]byte("freehold"), checkPurpose))
}

// Equal reports whether both secrets are the same.
func (r *Root) Equal(other *Root) bool {
	return subtle.ConstantTimeCompare(r.secret, other.secret) == 1
}

// Export returns the secret in the format that [Open] reads.
func (r *Root) Export() []byte { return append(hex.AppendEncode(nil, r.secret), '\n') }

// Open reads the root secret, 64 hexadecimal digits, from path and removes any group and other
// permissions from the file. It generates the file if neither it nor a database secret exists. It
// returns ErrMismatch if the file does not match the database.
//
// A new secret is moved to path only after the database has recorded it. A file without a record
// therefore means that the database was replaced, never that a first start was interrupted. Open also
// completes that move after a rotation.
func Open(ctx context.Context, s store.Store, path string) (*Root, error) {
	var sealed []byte
	err := s.View(ctx, func(r store.Reader) (err error) {
		sealed, err = readCheck(r)
		return err
	})
	if err != nil {
		return nil, err
	}
	if _, err := os.Stat(path); sealed == nil && errors.Is(err, os.ErrNotExist) {
		if sealed, err = create(ctx, s, path); err != nil {
			return nil, err
		}
	}
	if err := promoteStaged(path, sealed); err != nil {
		return nil, fmt.Errorf("move the new root secret into place: %w", err)
	}
	root, err := load(path, sealed)
	if err != nil {
		return nil, err
	}
	if err := restrictToOwner(path); err != nil {
		return nil, fmt.Errorf("restrict permissions of the root secret: %w", err)
	}
	return root, s.View(ctx, root.Load)
}

// Check returns ErrMismatch unless the file at path holds the root secret of the database.
func Check(r store.Reader, path string) error {
	sealed, err := readCheck(r)
	if err != nil {
		return err
	}
	if staged, matches := findStaged(path, sealed); matches {
		return fmt.Errorf("a rotation was interrupted before it moved %s into place; start the server, which does that", staged)
	}
	_, err = load(path, sealed)
	return err
}

// InstallationID returns eight hexadecimal digits that identify a database and those restored from
// it. Two databases with the same root secret have different IDs.
func InstallationID(r store.Reader) (string, error) {
	if id, err := r.Blob(installationBlob); !errors.Is(err, store.ErrNotFound) {
		return string(id), err
	}
	sealed, err := r.Blob(checkBlob) // its random nonce makes it unique to the installation
	sum := sha256.Sum256(sealed)
	return hex.EncodeToString(sum[:4]), err
}

// readCheck returns the contents of checkBlob, or nil if there is none.
func readCheck(r store.Reader) ([]byte, error) {
	sealed, err := r.Blob(checkBlob)
	if errors.Is(err, store.ErrNotFound) {
		return nil, nil
	}
	return sealed, err
}

// load reads the secret at path and checks that it unseals sealed.
func load(path string, sealed []byte) (*Root, error) {
	raw, err := os.ReadFile(path)
	if errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("%w: %s is missing", ErrMismatch, path)
	}
	if err != nil {
		return nil, fmt.Errorf("read the root secret: %w", err)
	}
	root, err := parse(raw)
	if err != nil {
		return nil, fmt.Errorf("%w: %s %w", ErrMismatch, path, err)
	}
	if sealed == nil {
		return nil, fmt.Errorf("%w: %s exists, but the database is empty", ErrMismatch, path)
	}
	if _, err := root.Unseal(sealed, checkPurpose); err != nil {
		return nil, fmt.Errorf("%w: %s belongs to a different database", ErrMismatch, path)
	}
	return root, nil
}

// create stages a new secret for path, and then stores a checkBlob sealed with that secret in the
// database. It returns the contents of the blob.
func create(ctx context.Context, s store.Store, path string) ([]byte, error) {
	root, err := Generate()
	if err != nil {
		return nil, err
	}
	if err := root.Stage(path); err != nil {
		return nil, err
	}
	sealed := root.Seal([]byte("freehold"), checkPurpose)
	if err := s.Update(ctx, func(tx store.Tx) error { return tx.PutBlob(checkBlob, sealed) }); err != nil {
		return nil, fmt.Errorf("record the root secret: %w", err)
	}
	return sealed, nil
}

func restrictToOwner(path string) error {
	info, err := os.Stat(path)
	if err != nil || info.Mode().Perm()&0o077 == 0 {
		return err
	}
	return os.Chmod(path, info.Mode().Perm()&0o700)
}

func parse(raw []byte) (*Root, error) {
	secret, err := hex.DecodeString(strings.TrimSpace(string(raw)))
	if err != nil || len(secret) != size {
		return nil, errors.New("must contain 64 hexadecimal digits")
	}
	root := &Root{secret: secret}
	block, err := aes.NewCipher(root.Key("freehold sealed values"))
	if err != nil {
		return nil, fmt.Errorf("create cipher: %w", err)
	}
	root.aead, err = cipher.NewGCMWithRandomNonce(block)
	return root, err
}

// Key derives a 256-bit key that depends only on the current root secret and use.
func (r *Root) Key(use string) []byte {
	key, err := hkdf.Key(sha256.New, r.secret, nil, use, size)
	if err != nil {
		panic("secrets: " + err.Error()) // only if size exceeds the HKDF limit
	}
	return key
}

// Seal encrypts plain and binds it to purpose, such as the name of its owner. A package that stores the
// result must also provide a step for [Root.Rotate].
func (r *Root) Seal(plain []byte, purpose string) []byte {
	return r.aead.Seal(nil, nil, plain, []byte(purpose))
}

// Unseal decrypts a value. It fails unless the value was sealed for the same purpose. It also tries the
// retired secrets, because a replica that missed a rotation can still write for a moment.
func (r *Root) Unseal(sealed []byte, purpose string) ([]byte, error) {
	plain, err := r.aead.Open(nil, nil, sealed, []byte(purpose))
	if err == nil {
		return plain, nil
	}
	for _, retired := range r.retired {
		if plain, err := retired.Unseal(sealed, purpose); err == nil {
			return plain, nil
		}
	}
	return nil, err
}

// String keeps the secret out of logs.
func (r *Root) String() string { return "[secret]" }
