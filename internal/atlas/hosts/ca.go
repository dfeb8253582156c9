package hosts

import (
	"context"
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
)

// caBlob names the blob that holds the sealed certificate and key of the regional CA. The name also
// serves as the purpose argument of Seal and Unseal.
const caBlob = "atlas/ca"

// CA is the regional CA. It is created on first use.
type CA struct {
	store  store.Store
	root   *secrets.Root
	loaded atomic.Pointer[pki.CA]
}

// NewCA returns the CA that s holds, sealed with root.
func NewCA(s store.Store, root *secrets.Root) *CA { return &CA{store: s, root: root} }

// Ensure creates the CA if there is none. A backup that lacks it could never reach the hosts that join later.
func (c *CA) Ensure(ctx context.Context) error {
	_, err := c.load(ctx)
	return err
}

func (c *CA) load(ctx context.Context) (*pki.CA, error) {
	if ca := c.loaded.Load(); ca != nil {
		return ca, nil
	}
	var sealed []byte
	err := c.store.View(ctx, func(r store.Reader) (err error) {
		sealed, err = r.Blob(caBlob)
		return err
	})
	if errors.Is(err, store.ErrNotFound) {
		sealed, err = c.create(ctx)
	}
	if err != nil {
		return nil, fmt.Errorf("load the regional CA: %w", err)
	}
	data, err := c.root.Unseal(sealed, caBlob)
	if err != nil {
		return nil, fmt.Errorf("unseal the regional CA: %w", err)
	}
	var pair pki.Pair
	if err := json.Unmarshal(data, &pair); err != nil {
		return nil, fmt.Errorf("decode the regional CA: %w", err)
	}
	ca, err := pki.LoadCA(pair)
	if err != nil {
		return nil, fmt.Errorf("parse the regional CA: %w", err)
	}
	c.loaded.Store(ca)
	return ca, nil
}

// create stores a new CA unless a concurrent call has, and returns the stored one.
func (c *CA) create(ctx context.Context) (sealed []byte, _ error) {
	ca, err := pki.NewCA("Freehold region", time.Now())
	if err != nil {
		return nil, fmt.Errorf("generate a CA: %w", err)
	}
	pair, err := ca.PEM()
	if err != nil {
		return nil, fmt.Errorf("encode the new CA as PEM: %w", err)
	}
	data, err := json.Marshal(pair)
	if err != nil {
		return nil, fmt.Errorf("encode the new CA: %w", err)
	}
	err = c.store.Update(ctx, func(tx store.Tx) (err error) {
		sealed, err = tx.Blob(caBlob)
		if !errors.Is(err, store.ErrNotFound) {
			return err
		}
		sealed = c.root.Seal(data, caBlob)
		return tx.PutBlob(caBlob, sealed)
	})
	return sealed, err
}

// NewSigner returns the signer of console tokens and migration grants, whose key derives from root.
func NewSigner(root *secrets.Root) metal.Signer {
	key := ed25519.NewKeyFromSeed(root.Key("freehold atlas signing key"))
	// Derive the ID from the key. A host that comes from another region still has that region's key,
	// and would reject a different key under the same ID.
	id := sha256.Sum256(key.Public().(ed25519.PublicKey))
	return metal.Signer{KeyID: fmt.Sprintf("atlas-%x", id[:8]), Key: key}
}
