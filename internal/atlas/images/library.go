package images

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"sync"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// library writes files to the blob store and deletes them once nothing refers to them.
//
// Each blob belongs to an ID: a file to its digest, and a file whose digest is not known yet to a
// random ID. Images and restores refer to IDs through
// [atlas.ByBlob]. A writer holds the ID's lock until it has stored the reference.
//
// A key is entered in a ledger in the database before it is written, and only keys in the ledger are
// deleted. A crash therefore leaves no unknown blob, and a server that was restored from a backup
// never deletes the blobs that were written after the backup.
type library struct {
	db    store.Store
	blobs blob.Store
	// wake queues an ID for the collector.
	wake func(id string)

	mu    sync.Mutex
	locks map[string]chan struct{} // closed on release
}

// ledger is the prefix of the ledger's entries, whose names continue with ID/KEY.
const ledger = "atlas/blobs/"

// allBlobs is the collector's key for the whole ledger.
const allBlobs = "*"

func fileKey(digest string) string { return "images/" + digest }

// IncomingDir is the directory of the blob store that has files until their digest is known.
const IncomingDir = "images/incoming"

func incomingKey(name string) string { return IncomingDir + "/" + name }

// tryLock locks id. If id is already locked, unlock is nil, and released is closed when the current
// holder unlocks it.
func (l *library) tryLock(id string) (unlock func(), released <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if held := l.locks[id]; held != nil {
		return nil, held
	}
	held := make(chan struct{})
	l.locks[id] = held
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		delete(l.locks, id)
		close(held)
	}, nil
}

// write enters key in the ledger and calls f, with id locked. It then wakes the collector, which
// deletes the blob unless something refers to id.
func (l *library) write(ctx context.Context, id, key string, f func() error) error {
	unlock, released := l.tryLock(id)
	for unlock == nil {
		select {
		case <-released:
			unlock, released = l.tryLock(id)
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	defer l.wake(id)
	defer unlock()
	if err := l.db.Update(ctx, func(tx store.Tx) error { return tx.PutBlob(ledger+id+"/"+key, []byte{1}) }); err != nil {
		return fmt.Errorf("record blob %s: %w", key, err)
	}
	return f()
}

// add stores r under its digest and calls refer, which must store a reference to it. It returns a
// [permanentError] if the file is empty, is longer than limit or does not have the digest want, which
// may be empty. check, unless it is nil, can also reject the file once it has been read.
func (l *library) add(ctx context.Context, r io.Reader, want string, limit int64, check func() error, refer func(store.Tx, atlasv1.File) error) error {
	id := rand.Text()
	return l.write(ctx, id, incomingKey(id), func() error {
		sum := sha256.New()
		limited := &io.LimitedReader{R: r, N: limit + 1} // the extra byte reveals a file that is too large
		body := io.TeeReader(limited, sum)
		if err := l.blobs.Put(ctx, incomingKey(id), body); err != nil {
			return err
		}
		f := atlasv1.File{SHA256: hex.EncodeToString(sum.Sum(nil)), SizeBytes: limit + 1 - limited.N}
		switch {
		case f.SizeBytes == 0:
			return permanentf("the file is empty")
		case f.SizeBytes > limit:
			return errTooLarge(limit)
		case want != "" && f.SHA256 != want:
			return permanentf("the file's SHA-256 is %s, but must be %s", f.SHA256, want)
		case check != nil:
			if err := check(); err != nil {
				return err
			}
		}
		// An existing blob is replaced with the same bytes, which repairs it if it was damaged.
		return l.write(ctx, f.SHA256, fileKey(f.SHA256), func() error {
			if err := l.blobs.Move(ctx, incomingKey(id), fileKey(f.SHA256)); err != nil {
				return fmt.Errorf("move the file into place: %w", err)
			}
			return l.db.Update(ctx, func(tx store.Tx) error { return refer(tx, f) })
		})
	})
}

func errTooLarge(limit int64) error { return permanentf("the file is larger than %d MiB", limit>>20) }

// missing returns the sorted names of the files that the blob store does not have.
func (l *library) missing(ctx context.Context, files map[string]atlasv1.File) (names []string, err error) {
	for _, name := range slices.Sorted(maps.Keys(files)) {
		r, err := l.blobs.Get(ctx, fileKey(files[name].SHA256))
		switch {
		case errors.Is(err, blob.ErrNotFound):
			names = append(names, name)
		case err != nil:
			return nil, reconcile.Expected(fmt.Errorf("look for %s: %w", name, err))
		default:
			_ = r.Close() // nothing was read
		}
	}
	return names, nil
}

// isReferenced reports whether an image, a restore or a VM refers to id.
func isReferenced(r store.Reader, id string) (bool, error) {
	for _, kind := range []store.Kind{atlas.Images.Kind, atlas.Restores.Kind, atlas.VMs.Kind} {
		list, err := r.List(store.Query{Kind: kind.Name, Index: atlas.ByBlob, Value: id, Limit: 1})
		if err != nil {
			return false, fmt.Errorf("find the users of blob %s: %w", id, err)
		}
		if len(list.Objects) > 0 {
			return true, nil
		}
	}
	return false, nil
}

// collect deletes the blobs of id if nothing refers to it.
func (l *library) collect(ctx context.Context, id string) (reconcile.Result, error) {
	if id == allBlobs {
		return reconcile.Result{}, l.wakeAll(ctx)
	}
	unlock, _ := l.tryLock(id)
	if unlock == nil {
		return reconcile.Result{}, nil // the writer wakes the collector when it is done
	}
	defer unlock()
	prefix := ledger + id + "/"
	var garbage []store.BlobInfo
	err := l.db.View(ctx, func(r store.Reader) error {
		// The lock excludes writers, so the ID cannot gain a reference before its blobs are deleted.
		referenced, err := isReferenced(r, id)
		if err == nil && !referenced {
			garbage, err = r.Blobs(prefix)
		}
		return err
	})
	if err != nil {
		return reconcile.Result{}, err
	}
	for _, entry := range garbage {
		if err := l.blobs.Delete(ctx, strings.TrimPrefix(entry.Name, prefix)); err != nil {
			return reconcile.Result{}, fmt.Errorf("delete unused blob %s: %w", id, err)
		}
		if err := l.db.Update(ctx, func(tx store.Tx) error { return tx.DeleteBlob(entry.Name) }); err != nil {
			return reconcile.Result{}, err
		}
	}
	return reconcile.Result{}, nil
}

func (l *library) wakeAll(ctx context.Context) error {
	return l.db.View(ctx, func(r store.Reader) error {
		entries, err := r.Blobs(ledger)
		for _, entry := range entries {
			id, _, _ := strings.Cut(strings.TrimPrefix(entry.Name, ledger), "/")
			l.wake(id)
		}
		return err
	})
}
