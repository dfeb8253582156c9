package backups

import (
	"context"
	"encoding/base32"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"filippo.io/age"
	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/backups/repository"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
)

// Root is the server's root secret.
type Root interface {
	Key(use string) []byte
	RetiredKeys(use string) [][]byte
	Seal(plain []byte, purpose string) []byte
	Unseal(sealed []byte, purpose string) ([]byte, error)
}

const (
	// keysBlob holds the sealed keys of other servers, one on each line.
	keysBlob = "atlas/backup-keys"
	maxKeys  = 100
	keyUse   = "freehold vm backup identity"
)

// keyring holds one repository for each key.
type keyring struct {
	cfg Config
	// ownKey encrypts new backups, which are written to own.
	ownKey string
	own    *repository.Repository
	// retiredKeys are the keys that this server had before its root key was rotated, and retired are their repositories.
	retiredKeys []string
	retired     []*repository.Repository

	mu     sync.Mutex
	others map[string]*repository.Repository
}

func newKeyring(cfg Config) (*keyring, error) {
	key := encodeIdentity(cfg.Root.Key(keyUse))
	own, err := repository.Open(cfg.Blobs, key)
	if err != nil {
		return nil, fmt.Errorf("open the repository of VM backups: %w", err)
	}
	k := &keyring{cfg: cfg, ownKey: key, own: own, others: map[string]*repository.Repository{}}
	for _, secret := range cfg.Root.RetiredKeys(keyUse) {
		key := encodeIdentity(secret)
		repo, err := repository.Open(cfg.Blobs, key)
		if err != nil {
			return nil, fmt.Errorf("open the repository of a retired key: %w", err)
		}
		k.retiredKeys = append(k.retiredKeys, key)
		k.retired = append(k.retired, repo)
	}
	return k, nil
}

// Reseal reseals the keys of other servers; see [secrets.Root.Rotate].
func Reseal(tx store.Tx, reseal secrets.Resealer) error { return reseal.Blob(tx, keysBlob, keysBlob) }

// ownKeys returns this server's keys, starting with the current one.
func (k *keyring) ownKeys() []string { return append([]string{k.ownKey}, k.retiredKeys...) }

// isOwn reports whether repo is that of one of this server's keys.
func (k *keyring) isOwn(repo *repository.Repository) bool {
	return repo == k.own || slices.Contains(k.retired, repo)
}

// added returns the keys of other servers.
func (k *keyring) added(r store.Reader) ([]string, error) {
	sealed, err := r.Blob(keysBlob)
	if errors.Is(err, store.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read the backup keys: %w", err)
	}
	plain, err := k.cfg.Root.Unseal(sealed, keysBlob)
	if err != nil {
		return nil, fmt.Errorf("unseal the backup keys: %w", err)
	}
	// A restored server may have been given the key of a later root key, and then that root key itself.
	own := k.ownKeys()
	return slices.DeleteFunc(strings.Fields(string(plain)), func(key string) bool { return slices.Contains(own, key) }), nil
}

// add stores those of keys that are new. It returns all keys, starting with this server's.
func (k *keyring) add(tx store.Tx, keys []string) ([]string, error) {
	added, err := k.added(tx)
	if err != nil {
		return nil, err
	}
	own := k.ownKeys()
	all := slices.Concat(own, added)
	if len(keys) == 0 {
		return all, nil
	}
	path := field.NewPath("keys")
	for i, key := range keys {
		identity, err := age.ParseX25519Identity(strings.TrimSpace(key))
		if err != nil {
			return nil, resource.Invalid(field.Invalid(path.Index(i), field.OmitValueType{}, "must be an age identity, which starts with AGE-SECRET-KEY-1"))
		}
		if !slices.Contains(all, identity.String()) {
			all = append(all, identity.String())
		}
		if len(all) > maxKeys {
			return nil, resource.Invalid(field.TooMany(path, len(all), maxKeys))
		}
	}
	return all, tx.PutBlob(keysBlob, k.cfg.Root.Seal([]byte(strings.Join(all[len(own):], "\n")), keysBlob))
}

// repositories returns the repositories of all keys, starting with this server's.
func (k *keyring) repositories(ctx context.Context) ([]*repository.Repository, error) {
	keys, err := view(ctx, k.cfg.Store, k.added)
	if err != nil {
		return nil, err
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	all := append([]*repository.Repository{k.own}, k.retired...)
	for _, key := range keys {
		if k.others[key] == nil {
			if k.others[key], err = repository.Open(k.cfg.Blobs, key); err != nil {
				return nil, fmt.Errorf("open the repository of an added key: %w", err)
			}
		}
		all = append(all, k.others[key])
	}
	return all, nil
}

// repositoryOf returns the repository that has b, or will have it.
func (k *keyring) repositoryOf(ctx context.Context, b *atlas.Backup) (*repository.Repository, error) {
	if k.isCurrent(b) {
		return k.own, nil
	}
	all, err := k.repositories(ctx)
	if err != nil {
		return nil, err
	}
	for _, repo := range all {
		if isIn(repo, b) {
			return repo, nil
		}
	}
	return nil, fmt.Errorf("the server has no key for %s", b.Status.Location)
}

// isCurrent reports whether b is under the key that encrypts new backups.
func (k *keyring) isCurrent(b *atlas.Backup) bool { return b.Status.Location == "" || isIn(k.own, b) }

// owns reports whether b is under one of this server's keys.
func (k *keyring) owns(b *atlas.Backup) bool {
	return k.isCurrent(b) || slices.ContainsFunc(k.retired, func(repo *repository.Repository) bool { return isIn(repo, b) })
}

func isIn(repo *repository.Repository, b *atlas.Backup) bool {
	_, ok := repo.ParseLocation(b.Status.Location)
	return ok
}

func idOf(b *atlas.Backup) repository.ID {
	return repository.ID{Series: b.Status.VirtualMachineUID, Name: b.UID}
}

// encodeIdentity returns the age identity with the given X25519 secret. Package age can only parse one, so
// this implements its encoding, Bech32 (BIP 173).
func encodeIdentity(secret []byte) string {
	const prefix, alphabet, checksumLength = "age-secret-key-", "qpzry9x8gf2tvdw0s3jn54khce6mua7l", 6
	checksum := uint32(1)
	feed := func(value byte) {
		overflow := checksum >> 25
		checksum = (checksum&(1<<25-1))<<5 ^ uint32(value)
		for bit, generator := range []uint32{0x3b6a57b2, 0x26508e6d, 0x1ea119fa, 0x3d4233dd, 0x2a1462b3} {
			if overflow&(1<<bit) != 0 {
				checksum ^= generator
			}
		}
	}
	for _, c := range []byte(prefix) {
		feed(c >> 5)
	}
	feed(0)
	for _, c := range []byte(prefix) {
		feed(c & 31)
	}
	data := base32.NewEncoding(alphabet).WithPadding(base32.NoPadding).AppendEncode(nil, secret)
	for _, c := range data {
		feed(byte(strings.IndexByte(alphabet, c)))
	}
	for range checksumLength {
		feed(0)
	}
	checksum ^= 1
	for i := checksumLength - 1; i >= 0; i-- {
		data = append(data, alphabet[(checksum>>(5*i))&31])
	}
	return strings.ToUpper(prefix + "1" + string(data))
}
