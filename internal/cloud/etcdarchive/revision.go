package etcdarchive

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"
)

const (
	// etcd starts at no lower a revision than this key of this bucket has, and refuses watches from before it.
	metaBucket, compactedKey = "meta", "finishedCompactRev"
	// revisionSize is that of a main revision, an underscore and a subrevision.
	revisionSize = 17
	// minAdvance applies if the clock is behind that of an earlier restore.
	minAdvance = 1_000_000_000
)

// AdvanceRevision returns a copy of snapshot from which etcd starts at a revision that no client has seen,
// with all earlier ones compacted. Clients that outlive a restore, such as kube-proxy, then list their objects
// again; otherwise they would keep the state from before it. The revision is now in microseconds, so that it
// also grows if the same snapshot is restored twice.
//
// If the database has an unexpected layout, reading calls skipped and returns the snapshot unchanged.
//
// This has the effect of etcdutl's --bump-revision and --mark-compacted, which Talos does not offer. It does not
// use bbolt, which needs the decrypted snapshot in a file, and crashes the process if a tenant has forged it.
func AdvanceRevision(snapshot io.Reader, now time.Time, skipped func(error)) (io.Reader, error) {
	file := bufio.NewReaderSize(withoutChecksum{bufio.NewReaderSize(snapshot, maxPageSize)}, maxPageSize+metaSize)
	pages, err := peekMetaPages(file)
	if err != nil {
		return nil, err
	}
	order := binary.LittleEndian
	latest := pages[0]
	for _, page := range pages {
		if order.Uint64(page[transactionOffset:]) > order.Uint64(latest[transactionOffset:]) {
			latest = page
		}
	}
	pageSize := int64(min(order.Uint32(latest[pageSizeOffset:]), maxPageSize))
	before := io.LimitReader(file, int64(order.Uint64(latest[rootOffset:]))*pageSize)
	root := &lazyReader{load: func() ([]byte, error) {
		page, err := io.ReadAll(io.LimitReader(file, pageSize))
		if err != nil {
			return nil, fmt.Errorf("read the root page: %w", err)
		}
		if err := markCompacted(page, uint64(now.UnixMicro())); err != nil {
			skipped(err)
		}
		return page, nil
	}}
	return FromDatabase(io.MultiReader(before, root, file)), nil
}

// markCompacted sets compactedKey in the root page, which holds small buckets such as metaBucket inline.
// After an error, the page is unchanged.
func markCompacted(page []byte, revision uint64) error {
	root, err := parseLeaf(page)
	if err != nil {
		return fmt.Errorf("parse the root page: %w", err)
	}
	value := root.get(metaBucket)
	if len(value) < bucketHeaderSize {
		return fmt.Errorf("there is no bucket %q", metaBucket)
	}
	bucket, err := parseLeaf(value[bucketHeaderSize:])
	if err != nil {
		return fmt.Errorf("parse bucket %q: %w", metaBucket, err)
	}
	previous := bucket.get(compactedKey)
	if len(previous) == revisionSize {
		revision = max(revision, binary.BigEndian.Uint64(previous)+minAdvance)
	}
	encoded := make([]byte, revisionSize)
	binary.BigEndian.PutUint64(encoded, revision)
	encoded[8] = '_'
	bucket.put(compactedKey, encoded)
	root.put(metaBucket, slices.Concat(value[:bucketHeaderSize], bucket.encode()))
	changed := root.encode()
	if len(changed) > len(page) {
		return errors.New("the root page is full")
	}
	copy(page, changed)
	return nil
}

// withoutChecksum reads a snapshot to its end, so that it is verified, but omits its checksum.
type withoutChecksum struct{ snapshot *bufio.Reader }

func (w withoutChecksum) Read(p []byte) (int, error) {
	ahead, err := w.snapshot.Peek(min(len(p)+sha256.Size, w.snapshot.Size()))
	n := copy(p, ahead[:max(0, len(ahead)-sha256.Size)])
	_, _ = w.snapshot.Discard(n) // These bytes are buffered.
	return n, err
}

// lazyReader calls load at its first read.
type lazyReader struct {
	load func() ([]byte, error)
	data *bytes.Reader
}

func (l *lazyReader) Read(p []byte) (int, error) {
	if l.data == nil {
		data, err := l.load()
		if err != nil {
			return 0, err
		}
		l.data = bytes.NewReader(data)
	}
	return l.data.Read(p)
}
