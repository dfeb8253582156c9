package hosts

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
)

// caBlob names the blob that holds the sealed [caRecord]. The name also serves as the purpose argument of
// Seal and Unseal.
const caBlob = "atlas/ca"

// caRecord is the stored state of the regional CA.
type caRecord struct {
	// Pair is the CA that issues the certificates of hosts.
	pki.Pair
	// Next is also trusted in the phase Trusting, and Previous in the phase Reissuing.
	Next, Previous *pki.Pair `json:",omitempty"`
	// Endorsements has a PEM endorsement for every rotation, so that a host can catch up however many it has missed.
	Endorsements string `json:",omitempty"`
	// Rotation is the latest rotation, or nil.
	Rotation *atlasv1.CARotation `json:",omitempty"`
	// Superseded is the fingerprint of a CA that was replaced by a rotation which the database lacks.
	Superseded string `json:",omitempty"`
}

// authorities is a parsed [caRecord]. Only the function that is passed to [CA.edit] may modify one.
type authorities struct {
	caRecord
	signer *pki.CA
	// trusted and bundle have the signer and any other trusted CA, oldest first.
	trusted []*pki.CA
	bundle  pki.Bundle
	// stage changes whenever the signer or the trusted CAs do.
	stage string
}

func (a *authorities) isSuperseded() bool {
	return slices.Contains(a.bundle.Fingerprints(), a.Superseded)
}

// CA is the regional CA. It is created on first use.
//
// It is cached, so that hosts can be reached while the database cannot. With replicas, that relies on the leader
// being the only one to change it or to connect to hosts, and on each term having a new CA value.
type CA struct {
	store  store.Store
	root   *secrets.Root
	loaded atomic.Pointer[authorities]
	// refreshing keeps an older read from replacing a newer one.
	refreshing sync.Mutex
}

// NewCA returns the CA that s holds, sealed with root.
func NewCA(s store.Store, root *secrets.Root) *CA { return &CA{store: s, root: root} }

// Ensure creates the CA if there is none. A backup that lacks it could never reach the hosts that join later.
func (c *CA) Ensure(ctx context.Context) error {
	_, err := c.load(ctx)
	return err
}

// RotatedAt returns when the latest rotation completed, or the zero time if it has not. It reads only the cache.
func (c *CA) RotatedAt() time.Time {
	if a := c.loaded.Load(); a != nil && a.Rotation != nil {
		return a.Rotation.CompletedAt
	}
	return time.Time{}
}

// load is like refresh, but prefers the cache.
func (c *CA) load(ctx context.Context) (*authorities, error) {
	if a := c.loaded.Load(); a != nil {
		return a, nil
	}
	return c.refresh(ctx)
}

// refresh reads the CA from the store, and caches it.
func (c *CA) refresh(ctx context.Context) (*authorities, error) {
	c.refreshing.Lock()
	defer c.refreshing.Unlock()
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
	a, err := c.unseal(sealed)
	if err != nil {
		return nil, err
	}
	c.loaded.Store(a)
	return a, nil
}

func (c *CA) unseal(sealed []byte) (*authorities, error) {
	data, err := c.root.Unseal(sealed, caBlob)
	if err != nil {
		return nil, fmt.Errorf("unseal the regional CA: %w", err)
	}
	a := &authorities{}
	if err := json.Unmarshal(data, &a.caRecord); err != nil {
		return nil, fmt.Errorf("decode the regional CA: %w", err)
	}
	for _, pair := range []*pki.Pair{a.Previous, &a.Pair, a.Next} {
		if pair == nil {
			continue
		}
		ca, err := pki.LoadCA(*pair)
		if err != nil {
			return nil, fmt.Errorf("parse the regional CA: %w", err)
		}
		if pair == &a.Pair {
			a.signer = ca
		}
		a.trusted = append(a.trusted, ca)
		a.bundle = append(a.bundle, ca.X509())
	}
	a.stage = fmt.Sprint(pki.Fingerprint(a.signer.X509()), a.bundle.Fingerprints())
	return a, nil
}

func (c *CA) seal(record caRecord) ([]byte, error) {
	data, err := json.Marshal(record)
	if err != nil {
		return nil, fmt.Errorf("encode the regional CA: %w", err)
	}
	return c.root.Seal(data, caBlob), nil
}

// edit stores the changes that change makes to the record, and returns the result.
func (c *CA) edit(ctx context.Context, change func(store.Reader, *authorities) error) (*authorities, error) {
	if err := c.Ensure(ctx); err != nil {
		return nil, err
	}
	err := c.store.Update(ctx, func(tx store.Tx) error {
		sealed, err := tx.Blob(caBlob)
		if err != nil {
			return err
		}
		a, err := c.unseal(sealed)
		if err != nil {
			return err
		}
		if err := change(tx, a); err != nil {
			return err
		}
		if sealed, err = c.seal(a.caRecord); err != nil {
			return err
		}
		return tx.PutBlob(caBlob, sealed)
	})
	if err != nil {
		return nil, fmt.Errorf("update the regional CA: %w", err)
	}
	return c.refresh(ctx)
}

// noteSuccessor records that a trusted CA has been replaced, if the PEM endorsement proves that it has a
// successor that the database lacks. Only the holder of that CA's key can have made such an endorsement.
func (c *CA) noteSuccessor(ctx context.Context, endorsement string) error {
	endorsements, _ := pki.ParseBundle([]byte(endorsement)) // a malformed one proves nothing
	if len(endorsements) == 0 {
		return nil
	}
	a, err := c.refresh(ctx)
	if err != nil {
		return err
	}
	// The newest such CA is the one to record, because it is the last to be dropped.
	for _, ca := range slices.Backward(a.bundle) {
		if pki.Fingerprint(ca) == a.Superseded {
			return nil
		}
		if successor := endorsements.SuccessorOf(ca); successor != nil && !a.bundle.Has(successor) {
			_, err := c.edit(ctx, func(_ store.Reader, a *authorities) error {
				a.Superseded = pki.Fingerprint(ca)
				return nil
			})
			return err
		}
	}
	return nil
}

func generateCA() (*pki.CA, pki.Pair, error) {
	// The names must differ, because a host lists the CAs that it trusts by name in the TLS handshake.
	ca, err := pki.NewCA("Freehold region "+rand.Text()[:8], time.Now())
	if err != nil {
		return nil, pki.Pair{}, fmt.Errorf("generate a CA: %w", err)
	}
	pair, err := ca.PEM()
	if err != nil {
		return nil, pki.Pair{}, fmt.Errorf("encode the new CA as PEM: %w", err)
	}
	return ca, pair, nil
}

// create stores a new CA unless a concurrent call has, and returns the stored one.
func (c *CA) create(ctx context.Context) (sealed []byte, _ error) {
	_, pair, err := generateCA()
	if err != nil {
		return nil, err
	}
	err = c.store.Update(ctx, func(tx store.Tx) (err error) {
		sealed, err = tx.Blob(caBlob)
		if !errors.Is(err, store.ErrNotFound) {
			return err
		}
		if sealed, err = c.seal(caRecord{Pair: pair}); err != nil {
			return err
		}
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
