// Package repository keeps incremental, compressed and encrypted backups of disks in a blob store. It needs
// no database: the store alone says which backups exist and which data they need.
//
// docs/reference/vm-backup-format.md specifies the format, and how processes that share a store stay out of
// each other's way.
package repository

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"path"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"filippo.io/age"
	"github.com/klauspost/compress/zstd"

	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/extent"
)

// Any other error says nothing about the backup. Usually the store is unreachable or full.
var (
	// ErrNotFound means that the backup does not exist, or was deleted while it was read.
	ErrNotFound = errors.New("the backup is not in the blob store")
	// ErrDamaged means that the store answers, but that data is missing, corrupt or forged.
	ErrDamaged = errors.New("the backup is damaged")
	// ErrExists means that a complete backup already has the ID.
	ErrExists = errors.New("the backup already exists")
	// ErrBadParent means that the backup must be written without its parent.
	ErrBadParent = errors.New("the previous backup cannot be built on")
	// ErrBusy means that the backup is being written, or is the parent of one that is.
	ErrBusy = errors.New("a running backup uses the backup")
)

const (
	// workers is the number of objects that one operation transfers at a time in each direction.
	workers = 4
	// callTimeout limits each call of the store.
	callTimeout = 10 * time.Minute
)

// The directories of a series.
const (
	manifestDir = "backups"
	dataDir     = "data"
	lockDir     = "writing"
)

var validName = regexp.MustCompile(`^[A-Za-z0-9_-]+$`)

// ID identifies a backup. Only backups of one series share data. Both fields consist of letters, digits,
// hyphens and underscores.
type ID struct {
	Series string `json:"series"`
	Name   string `json:"name"`
}

func checkNames(names ...string) error {
	for _, name := range names {
		if !validName.MatchString(name) {
			return fmt.Errorf("backup or series name %q does not match %s", name, validName)
		}
	}
	return nil
}

// geometry holds the sizes of the format, which tests reduce.
type geometry struct {
	blockSize, segmentBlocks int64
	packBlocks, maxLayers    int
}

func (g geometry) packSize() int { return g.packBlocks * int(g.blockSize) }

// Repository holds the backups of one key. It is safe for concurrent use. A process must use only one for
// each key, because each aborts the writes of the others.
type Repository struct {
	geometry
	store    blob.Store
	prefix   string
	identity *age.X25519Identity
	encoder  *zstd.Encoder
	decoder  *zstd.Decoder
	buffers  sync.Pool

	mu      sync.Mutex
	running map[attempt]Source
	// collecting has the series of each running collection, by a channel that is closed when it ends.
	collecting map[chan struct{}]string
}

// Open returns the repository of an age X25519 identity. It does not contact the store.
func Open(store blob.Store, identity string) (*Repository, error) {
	key, err := age.ParseX25519Identity(identity)
	if err != nil {
		return nil, fmt.Errorf("parse backup key: %w", err)
	}
	// Compression takes most of the time of a backup. The default level saves only a few percent more.
	encoder, err := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(workers), zstd.WithWindowSize(1<<20))
	if err != nil {
		return nil, fmt.Errorf("create compressor: %w", err)
	}
	decoder, err := zstd.NewReader(nil, zstd.WithDecoderConcurrency(workers), zstd.WithDecoderMaxMemory(maxManifestSize))
	if err != nil {
		return nil, fmt.Errorf("create decompressor: %w", err)
	}
	fingerprint := sha256.Sum256([]byte(key.Recipient().String()))
	return &Repository{
		blockSize: extent.BlockSize, segmentBlocks: 1 << 14, packBlocks: extent.MaxData / extent.BlockSize, maxLayers: 12,
		store:    store,
		prefix:   "vm-backups/" + hex.EncodeToString(fingerprint[:8]),
		identity: key,
		encoder:  encoder,
		decoder:  decoder,
		running:  map[attempt]Source{},

		collecting: map[chan struct{}]string{},
	}, nil
}

// Prefix returns the directory of the repository in the store.
func (r *Repository) Prefix() string { return r.prefix }

// Location returns the key of a backup's manifest in the store.
func (r *Repository) Location(id ID) string { return r.key(id.Series, manifestDir, id.Name) }

// ParseLocation is the inverse of Location. It returns false if the key is not in this repository.
func (r *Repository) ParseLocation(key string) (ID, bool) {
	rest, ours := strings.CutPrefix(key, r.prefix+"/")
	series, name, _ := strings.Cut(rest, "/"+manifestDir+"/")
	if !ours || checkNames(series, name) != nil {
		return ID{}, false
	}
	return ID{Series: series, Name: name}, true
}

// Series returns the sorted names of all series, including those that have no complete backup.
func (r *Repository) Series(ctx context.Context) ([]string, error) {
	return r.names(ctx, r.prefix, blob.Directory)
}

// List returns the complete backups of a series, sorted by name.
func (r *Repository) List(ctx context.Context, series string) ([]ID, error) {
	if err := checkNames(series); err != nil {
		return nil, err
	}
	names, err := r.names(ctx, r.key(series, manifestDir), blob.Complete)
	var ids []ID
	for _, name := range names {
		ids = append(ids, ID{Series: series, Name: name})
	}
	return ids, err
}

func (r *Repository) names(ctx context.Context, dir string, want blob.Kind) ([]string, error) {
	var names []string
	err := r.scan(ctx, dir, func(name string, kind blob.Kind) {
		if kind == want && validName.MatchString(name) {
			names = append(names, name)
		}
	})
	if err != nil {
		return nil, err
	}
	slices.Sort(names)
	return slices.Compact(names), nil
}

func (r *Repository) key(elements ...string) string { return r.prefix + "/" + path.Join(elements...) }

// sign proves that the author of data has the secret key. Encrypting takes only the public one.
func (r *Repository) sign(data []byte) []byte {
	mac := hmac.New(sha256.New, []byte(r.identity.String()))
	mac.Write(data)
	return mac.Sum(nil)
}
