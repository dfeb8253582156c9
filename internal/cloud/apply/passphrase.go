package apply

import (
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"

	"freehold.dev/freehold/internal/cloud/record"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
)

// ensurePassphrase returns the tenant's state passphrase, generating it on first use.
func ensurePassphrase(tx store.Tx, root *secrets.Root, uid string) (string, error) {
	p, err := readPassphrase(tx, root, uid)
	if !errors.Is(err, store.ErrNotFound) {
		return p, err
	}
	p = newPassphrase()
	return p, putPassphrase(tx, root, uid, p)
}

// newPassphrase returns 256 random bits.
func newPassphrase() string {
	secret := make([]byte, 32)
	_, _ = rand.Read(secret)
	return hex.EncodeToString(secret)
}

func putPassphrase(tx store.Tx, root *secrets.Root, uid, passphrase string) error {
	if err := tx.PutBlob(blobName(uid, "key"), root.Seal([]byte(passphrase), uid)); err != nil {
		return fmt.Errorf("store the tenant's state key: %w", err)
	}
	return nil
}

func readPassphrase(r store.Reader, root *secrets.Root, uid string) (string, error) {
	sealed, err := r.Blob(blobName(uid, "key"))
	if err != nil {
		return "", err
	}
	p, err := root.Unseal(sealed, uid)
	if err != nil {
		return "", fmt.Errorf("%w: cannot decrypt the tenant's state key", secrets.ErrMismatch)
	}
	return string(p), nil
}

func blobName(uid, name string) string { return record.Prefix + uid + "/" + name }

// HoldsJSON reports whether the named blob of the store is one of a tenant's records or states.
func HoldsJSON(blob string) bool {
	isState := strings.HasPrefix(blob, record.Prefix) && strings.Contains(blob, "/states/")
	return isState || record.IsBlob(blob)
}

// Reseal reseals the tenants' state passphrases; see [secrets.Root.Rotate].
func Reseal(tx store.Tx, reseal secrets.Resealer) error {
	blobs, err := tx.Blobs(record.Prefix)
	if err != nil {
		return fmt.Errorf("list the tenants' state keys: %w", err)
	}
	for _, info := range blobs {
		uid, _, _ := strings.Cut(strings.TrimPrefix(info.Name, record.Prefix), "/")
		if info.Name != blobName(uid, "key") {
			continue
		}
		if err := reseal.Blob(tx, info.Name, uid); err != nil {
			return fmt.Errorf("reseal a tenant's state key: %w", err)
		}
	}
	return nil
}
