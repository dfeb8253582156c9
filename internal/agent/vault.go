package agent

import (
	"cmp"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"

	agentv1 "freehold.dev/freehold/api/agent"
	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	vaultKeyBlob = "agent/values-key"
	vaultKeySize = 32
)

func (c *Config) values() string { return filepath.Join(c.Data, "values.enc") }

// valueSet holds secrets and variables from the hub. It is not modified once it is shared.
type valueSet map[agentv1.ValueKey]agentv1.Value

func (s valueSet) sorted() []agentv1.Value {
	return slices.SortedFunc(maps.Values(s), func(a, b agentv1.Value) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Name, b.Name))
	})
}

// with returns a copy of s with the changes applied.
func (s valueSet) with(changes *agentv1.ValueChanges) valueSet {
	next := valueSet{}
	maps.Copy(next, s)
	for _, key := range changes.Remove {
		delete(next, key)
	}
	for _, v := range changes.Set {
		next[v.ValueKey] = v
	}
	return next
}

// vault keeps the values from the hub in an encrypted file, so that streams can start while the hub is
// down. The key is in the agent's database, so neither file reveals a value by itself. Only snapshot may
// be called concurrently with other methods.
type vault struct {
	path    string
	store   store.Store
	current atomic.Pointer[valueSet]
}

func (v *vault) snapshot() valueSet {
	if s := v.current.Load(); s != nil {
		return *s
	}
	return nil
}

// load reads the file, if there is one.
func (v *vault) load(ctx context.Context) error {
	sealed, err := os.ReadFile(v.path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	aead, err := v.cipher(ctx)
	if err != nil {
		return err
	}
	plain, err := aead.Open(nil, nil, sealed, nil)
	if err != nil {
		return fmt.Errorf("decrypt %s: %w", v.path, err)
	}
	var stored agentv1.ValueChanges
	if err := json.Unmarshal(plain, &stored.Set); err != nil {
		return fmt.Errorf("decode %s: %w", v.path, err)
	}
	v.current.Store(new(valueSet{}.with(&stored)))
	return nil
}

// apply makes the changes durable, and then visible.
func (v *vault) apply(ctx context.Context, changes *agentv1.ValueChanges) error {
	next := v.snapshot().with(changes)
	plain, err := json.Marshal(next.sorted())
	if err != nil {
		return fmt.Errorf("encode values: %w", err)
	}
	aead, err := v.cipher(ctx)
	if err != nil {
		return err
	}
	if err := atomicfile.Write(v.path, aead.Seal(nil, nil, plain, nil), 0o600); err != nil {
		return fmt.Errorf("save values: %w", err)
	}
	v.current.Store(&next)
	return nil
}

// erase removes all values.
func (v *vault) erase() error {
	v.current.Store(nil)
	return os.RemoveAll(v.path)
}

// cipher returns the file's cipher. It generates the key on first use.
func (v *vault) cipher(ctx context.Context) (cipher.AEAD, error) {
	var key []byte
	err := v.store.View(ctx, func(r store.Reader) (err error) {
		key, err = r.Blob(vaultKeyBlob)
		return err
	})
	if errors.Is(err, store.ErrNotFound) {
		key = make([]byte, vaultKeySize)
		_, _ = rand.Read(key) // never fails
		err = v.store.Update(ctx, func(tx store.Tx) error { return tx.PutBlob(vaultKeyBlob, key) })
	}
	if err != nil {
		return nil, fmt.Errorf("load the key of %s: %w", v.path, err)
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, fmt.Errorf("use the key of %s: %w", v.path, err)
	}
	return cipher.NewGCMWithRandomNonce(block)
}
