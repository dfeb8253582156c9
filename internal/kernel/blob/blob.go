// Package blob stores large, immutable values outside the database, in a directory or in S3.
package blob

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"strings"
)

// ErrNotFound means that no blob has the key.
var ErrNotFound = errors.New("blob not found")

// Store holds blobs by key. A key is a slash-separated path in which no element starts with a dot.
// Calls may run concurrently, except that a Put or Move must not overlap another write of its keys.
type Store interface {
	// Put stores the contents of r, durably and atomically: if r returns an error or the process
	// dies, the key keeps its previous blob, if any. It is cheapest if r is a *bytes.Reader.
	Put(ctx context.Context, key string, r io.Reader) error
	// CheckSpace returns an error if a blob of size bytes is known not to fit. It reserves nothing, so
	// Put may still run out of space.
	CheckSpace(size int64) error
	// Get opens a blob, or returns ErrNotFound. The caller must close it.
	Get(ctx context.Context, key string) (io.ReadCloser, error)
	// Move gives an existing blob another key, and replaces that key's blob atomically. If it fails,
	// both keys may have the blob.
	Move(ctx context.Context, from, to string) error
	// Delete removes a blob, and anything that an interrupted Put of it left behind. A missing blob
	// is not an error.
	Delete(ctx context.Context, key string) error
	// List returns the sorted keys that consist of dir, a slash and one more element.
	List(ctx context.Context, dir string) ([]string, error)
	// Scan calls visit for everything directly in dir, in no particular order and in constant memory.
	Scan(ctx context.Context, dir string, visit func(name string, kind Kind)) error
}

// Kind says what [Store.Scan] has found. A name can be found more than once.
type Kind int

// Kinds of entries.
const (
	Complete  Kind = iota // a blob
	Partial               // the data of a running or interrupted Put
	Directory             // a directory, which may be empty
)

func checkKey(key string) error {
	if !fs.ValidPath(key) || strings.Contains("/"+key, "/.") {
		return fmt.Errorf("invalid blob key %q", key)
	}
	return nil
}
