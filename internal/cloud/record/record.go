// Package record stores the internal state of tenants: JSON documents that the API does not serve.
//
// Each kind of record has one owner, which is the only package that writes it. Other packages may
// read it, and call the owner to change it. See "State ownership" in docs/explanation/cloud.md.
//
// Records are stored by tenant UID, so a tenant that reuses a name does not inherit them. Writing
// a record produces no event, and therefore wakes no controller.
package record

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/kernel/store"
)

// Prefix starts the name of every blob that belongs to a tenant. The tenant's UID and a slash follow.
const Prefix = "cloud/tenants/"

const infix = "/records/"

// Kind names a record of type T. A tenant has one record of each kind.
type Kind[T any] string

func (k Kind[T]) blob(uid string) string { return Prefix + uid + infix + string(k) }

// Read returns the record of the tenant with the given UID, or the zero value if none is stored.
func (k Kind[T]) Read(r store.Reader, uid string) (T, error) {
	var value T
	raw, err := r.Blob(k.blob(uid))
	if errors.Is(err, store.ErrNotFound) {
		return value, nil
	}
	if err != nil {
		return value, fmt.Errorf("read the %s record: %w", k, err)
	}
	if err := json.Unmarshal(raw, &value); err != nil {
		return value, fmt.Errorf("decode the %s record of tenant %s: %w", k, uid, store.DecodeError(err))
	}
	return value, nil
}

// Listed returns a view of r for reading many records of one tenant. It lists them once, so that a record
// that is not stored costs no query. The view must not be used after a write.
func Listed(r store.Reader, uid string) (store.Reader, error) {
	prefix := Prefix + uid + infix
	stored, err := r.Blobs(prefix)
	if err != nil {
		return nil, fmt.Errorf("list the records of tenant %s: %w", uid, err)
	}
	return listedReader{Reader: r, prefix: prefix, stored: stored}, nil
}

type listedReader struct {
	store.Reader
	prefix string
	stored []store.BlobInfo
}

// Blob implements [store.Reader].
func (r listedReader) Blob(name string) ([]byte, error) {
	listed := slices.ContainsFunc(r.stored, func(b store.BlobInfo) bool { return b.Name == name })
	if !listed && strings.HasPrefix(name, r.prefix) {
		return nil, store.ErrNotFound
	}
	return r.Reader.Blob(name)
}

// Write replaces the record. Only the owner of k may call it, with a value derived from one that was
// read in tx.
func (k Kind[T]) Write(tx store.Tx, uid string, value T) error {
	raw, err := json.Marshal(value)
	if err != nil {
		return fmt.Errorf("encode the %s record of tenant %s: %w", k, uid, err)
	}
	if err := tx.PutBlob(k.blob(uid), raw); err != nil {
		return fmt.Errorf("write the %s record: %w", k, err)
	}
	return nil
}

// Update reads the record, calls change and writes the result. Only the owner of k may call it.
func (k Kind[T]) Update(tx store.Tx, uid string, change func(*T)) error {
	value, err := k.Read(tx, uid)
	if err != nil {
		return err
	}
	change(&value)
	return k.Write(tx, uid, value)
}

// TenantOf takes the name of a blob under [Prefix]. It returns the UID of the blob's tenant, and
// whether the blob holds a record of kind k.
func (k Kind[T]) TenantOf(blob string) (uid string, ok bool) {
	uid, _, _ = strings.Cut(strings.TrimPrefix(blob, Prefix), "/")
	return uid, blob == k.blob(uid)
}

// IsBlob reports whether the named blob holds a record of any kind.
func IsBlob(name string) bool {
	return strings.HasPrefix(name, Prefix) && strings.Contains(name, infix)
}
