package etcdarchive

import (
	"bufio"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"hash/fnv"
	"io"
)

// The layout of bbolt's two meta pages, which begin every etcd database.
const (
	boltMagic   = 0xED0CDAED
	boltVersion = 2
	maxPageSize = 64 << 10

	// Offsets within a meta page.
	magicOffset       = 16
	versionOffset     = 20
	pageSizeOffset    = 24
	rootOffset        = 32
	pageCountOffset   = 56
	transactionOffset = 64
	checksumOffset    = 72
	metaSize          = 80
)

// sectorSize divides the size of every database. etcd uses that to tell whether a file ends with a
// checksum.
const sectorSize = 512

// FromDatabase converts an etcd database file into a snapshot by appending its checksum. A file that
// is already a snapshot is passed through, and [Archive.Put] verifies it. Reading fails with
// [ErrCorrupt] if the file is not a database, or lacks some of its pages.
func FromDatabase(file io.Reader) io.Reader {
	return &database{file: bufio.NewReaderSize(file, maxPageSize+metaSize), hash: sha256.New()}
}

type database struct {
	file *bufio.Reader
	hash hash.Hash
	size uint64
	// minSize is zero until the meta pages have been read.
	minSize uint64
	// ended is set at the end of the file. checksum is what then remains to be returned.
	ended    bool
	checksum []byte
}

func (d *database) Read(p []byte) (int, error) {
	if d.minSize == 0 {
		pages, err := peekMetaPages(d.file)
		if err != nil {
			return 0, err
		}
		for _, page := range pages {
			d.minSize = max(d.minSize, declaredSize(page))
		}
	}
	if d.ended {
		n := copy(p, d.checksum)
		d.checksum = d.checksum[n:]
		if len(d.checksum) == 0 {
			return n, io.EOF
		}
		return n, nil
	}
	n, err := d.file.Read(p)
	d.hash.Write(p[:n])
	d.size += uint64(n)
	if err != io.EOF { //nolint:errorlint // as in io.Copy
		return n, err
	}
	if d.size < d.minSize {
		return n, fmt.Errorf("%w: it has %d of %d bytes", ErrCorrupt, d.size, d.minSize)
	}
	d.ended = true
	if d.size%sectorSize == 0 {
		d.checksum = d.hash.Sum(nil)
	}
	return n, nil
}

// peekMetaPages returns the valid meta pages, which last until the next read. Like bbolt, it tolerates
// one damaged meta page, which a power loss can leave.
func peekMetaPages(file *bufio.Reader) (pages [][]byte, _ error) {
	head, err := file.Peek(maxPageSize + metaSize)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, fmt.Errorf("read the database: %w", err)
	}
	// The second page starts at the page size, which depends on the machine.
	for _, offset := range []int{0, 4 << 10, 8 << 10, 16 << 10, 32 << 10, maxPageSize} {
		if offset+metaSize <= len(head) && declaredSize(head[offset:]) > 0 {
			pages = append(pages, head[offset:])
		}
	}
	if len(pages) == 0 {
		return nil, fmt.Errorf("%w: it is not an etcd database", ErrCorrupt)
	}
	return pages, nil
}

// declaredSize returns the size of the database that a meta page describes, or zero if it is invalid.
func declaredSize(page []byte) uint64 {
	order := binary.LittleEndian
	sum := fnv.New64a()
	sum.Write(page[magicOffset:checksumOffset])
	isMeta := order.Uint32(page[magicOffset:]) == boltMagic && order.Uint32(page[versionOffset:]) == boltVersion
	if !isMeta || order.Uint64(page[checksumOffset:]) != sum.Sum64() {
		return 0
	}
	return order.Uint64(page[pageCountOffset:]) * uint64(order.Uint32(page[pageSizeOffset:]))
}
