package repository

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"

	"filippo.io/age"

	"freehold.dev/freehold/internal/kernel/blob"
)

// sealedBytes covers the header of an age file, which has 168 bytes, and the nonce after it.
const sealedBytes = 256

// Object refers to compressed and encrypted data in the store.
type Object struct {
	Name       objectName `json:"object"`
	StoredSize int64      `json:"storedSize"`
	// Seal is the hash of the object's first bytes. They determine the secret file key, with which age
	// authenticates the rest.
	Seal []byte `json:"seal"`
}

func sealOf(encrypted []byte) []byte {
	sum := sha256.Sum256(encrypted[:min(len(encrypted), sealedBytes)])
	return sum[:]
}

// buffer returns an empty buffer with room for a pack, even one that has grown by being encoded.
func (r *Repository) buffer() []byte {
	if b, ok := r.buffers.Get().(*[]byte); ok {
		return (*b)[:0]
	}
	return make([]byte, 0, r.packSize()+8<<10)
}

func (r *Repository) release(b []byte) {
	if cap(b) > r.packSize() {
		r.buffers.Put(&b)
	}
}

// encode compresses and encrypts data, which it overwrites.
func (r *Repository) encode(data []byte) ([]byte, error) {
	compressed := r.encoder.EncodeAll(data, r.buffer())
	defer r.release(compressed)
	encrypted := bytes.NewBuffer(data[:0])
	w, err := age.Encrypt(encrypted, r.identity.Recipient())
	if err == nil {
		_, err = w.Write(compressed)
	}
	if err == nil {
		err = w.Close()
	}
	if err != nil {
		return nil, fmt.Errorf("encrypt: %w", err)
	}
	return encrypted.Bytes(), nil
}

// decode is the inverse of encode, and also overwrites data.
func (r *Repository) decode(key string, data []byte) ([]byte, error) {
	compressed := bytes.NewBuffer(r.buffer())
	defer func() { r.release(compressed.Bytes()) }()
	decrypted, err := age.Decrypt(bytes.NewReader(data), r.identity)
	if err == nil {
		_, err = compressed.ReadFrom(decrypted)
	}
	if err == nil {
		data, err = r.decoder.DecodeAll(compressed.Bytes(), data[:0])
	}
	if err != nil {
		// The cause is not wrapped, because it may be io.EOF, which a caller would take for success.
		return nil, fmt.Errorf("%w: decode %s: %s", ErrDamaged, key, err.Error())
	}
	return data, nil
}

// readObject returns the authenticated content of an object, which the caller should release.
func (r *Repository) readObject(ctx context.Context, owner ID, o Object) ([]byte, error) {
	key := r.objectKey(owner.Series, o.Name)
	data, err := r.get(ctx, key, o.StoredSize+1, r.buffer())
	if errors.Is(err, blob.ErrNotFound) {
		return nil, r.explainMissing(ctx, owner, key)
	}
	if err != nil {
		return nil, err
	}
	if int64(len(data)) != o.StoredSize || !bytes.Equal(sealOf(data), o.Seal) {
		return nil, fmt.Errorf("%w: %s has been changed", ErrDamaged, key)
	}
	return r.decode(key, data)
}

// explainMissing distinguishes a damaged backup from one that has just been deleted.
func (r *Repository) explainMissing(ctx context.Context, owner ID, key string) error {
	exists, err := r.exists(ctx, r.Location(owner))
	switch {
	case err != nil:
		return err
	case exists:
		return fmt.Errorf("%w: %s is missing", ErrDamaged, key)
	default:
		return fmt.Errorf("%w: %s", ErrNotFound, r.Location(owner))
	}
}

func (r *Repository) objectKey(series string, name objectName) string {
	return r.key(series, dataDir, name.String())
}

// PresentObjects returns the complete objects of a series.
func (r *Repository) PresentObjects(ctx context.Context, series string) (ObjectSet, error) {
	present := ObjectSet{}
	err := r.scan(ctx, r.key(series, dataDir), func(name string, kind blob.Kind) {
		if n, ok := parseObjectName(name); ok && kind == blob.Complete {
			present.add(n)
		}
	})
	return present, err
}
