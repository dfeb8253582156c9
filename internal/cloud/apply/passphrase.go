package apply

import (
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"

	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
)

// ensurePassphrase returns the tenant's state passphrase, generating 256 random bits on first use.
func ensurePassphrase(tx store.Tx, root *secrets.Root, uid string) (string, error) {
	p, err := readPassphrase(tx, root, uid)
	if !errors.Is(err, store.ErrNotFound) {
		return p, err
	}
	secret := make([]byte, 32)
	_, _ = rand.Read(secret)
	p = hex.EncodeToString(secret)
	return p, tx.PutBlob(blobName(uid, "key"), root.Seal([]byte(p), uid))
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

const blobPrefix = "cloud/tenants/"

func blobName(uid, name string) string { return blobPrefix + uid + "/" + name }

// HoldsJSON reports whether the named blob of the store is an apply record or a state.
func HoldsJSON(blob string) bool {
	return strings.HasPrefix(blob, blobPrefix) && (strings.HasSuffix(blob, "/record") || strings.Contains(blob, "/states/"))
}
