package tail

import (
	"bufio"
	"compress/bzip2"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"math"
	"path/filepath"
	"time"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"
	"github.com/ulikunitz/xz"
)

// forgetArchiveAfter is how long a deleted archive stays in the catalog. It must outlast any scan.
const forgetArchiveAfter = time.Hour

type decoder func(io.Reader) (io.Reader, error)

// decoderFor returns nil unless name is that of a compressed file.
func decoderFor(name string) decoder {
	switch filepath.Ext(name) {
	case ".gz":
		return func(r io.Reader) (io.Reader, error) { return gzip.NewReader(r) }
	case ".zst":
		// Without concurrency, the decoder need not be closed.
		return func(r io.Reader) (io.Reader, error) { return zstd.NewReader(r, zstd.WithDecoderConcurrency(1)) }
	case ".xz":
		return func(r io.Reader) (io.Reader, error) { return xz.NewReader(r) }
	case ".bz2":
		return func(r io.Reader) (io.Reader, error) { return bzip2.NewReader(r), nil }
	}
	return nil
}

// catalog remembers archives by their compressed bytes, so that each is measured and read only once.
type catalog struct {
	records map[string]*archiveRecord
	// skipNew makes unknown archives count as empty, which saves decompressing them at the first start.
	skipNew bool
}

type archiveRecord struct {
	Content fingerprint `json:"content"`
	// Damaged means that only the beginning can be decompressed, which is what Content describes.
	Damaged bool `json:"damaged,omitempty"`
	// Claimed means that a cursor has or had these lines, so they are not new.
	Claimed bool `json:"claimed,omitempty"`
	usedAt  time.Time
}

// open returns the content of the compressed file f.
func (c *catalog) open(f plainFile, decode decoder) (*archive, error) {
	packed, err := f.fingerprint()
	if err != nil {
		return nil, err
	}
	key := fmt.Sprintf("%d-%x-%x", packed.Size, packed.HeadSum, packed.TailSum)
	a := &archive{archiveRecord: c.records[key], file: f, packed: packed, decode: decode}
	if a.archiveRecord != nil {
		return a, nil
	}
	a.archiveRecord = &archiveRecord{Claimed: c.skipNew}
	if !c.skipNew {
		if err := a.measure(); err != nil {
			return nil, err
		}
	}
	c.records[key] = a.archiveRecord
	return a, nil
}

func (c *catalog) prune() {
	maps.DeleteFunc(c.records, func(_ string, r *archiveRecord) bool { return time.Since(r.usedAt) > forgetArchiveAfter })
}

// archive is the [source] for a compressed rotation. It needs no disk space, but reading backward starts
// the decompression over.
type archive struct {
	*archiveRecord
	file   plainFile
	packed fingerprint
	decode decoder
	// stream yields the content from offset on, unless it is nil.
	stream io.Reader
	offset int64
}

func (a *archive) decompress() (io.Reader, error) {
	return a.decode(bufio.NewReader(io.NewSectionReader(a.file, 0, math.MaxInt64)))
}

// measure sets Content and Damaged.
func (a *archive) measure() error {
	var s sampler
	stream, err := a.decompress()
	if err == nil {
		_, err = io.Copy(&s, stream)
	}
	if _, ok := errors.AsType[*fs.PathError](err); ok {
		return err
	}
	a.Content = newFingerprint(s.size, s.head, s.tail)
	a.Damaged = err != nil
	return nil
}

// ReadAt implements [io.ReaderAt], except that it is not safe for concurrent use.
func (a *archive) ReadAt(p []byte, offset int64) (n int, err error) {
	defer func() {
		if err != nil || a.offset == a.Content.Size {
			a.stream = nil
		}
	}()
	if a.stream == nil || offset < a.offset {
		a.offset = 0
		a.stream, err = a.decompress()
	}
	if err == nil {
		_, err = io.CopyN(io.Discard, a.stream, offset-a.offset)
	}
	if err == nil {
		n, err = io.ReadFull(a.stream, p)
	}
	if err != nil {
		return n, fmt.Errorf("decompress %s: %w", a.file.Name(), err)
	}
	a.offset = offset + int64(n)
	return n, nil
}

func (a *archive) Close() error { return a.file.Close() }

func (a *archive) fingerprint() (fingerprint, error) {
	a.usedAt = time.Now()
	return a.Content, nil
}

func (a *archive) startsWith(p fingerprint) (bool, error) {
	packed, err := a.file.fingerprint()
	switch {
	case err != nil || !packed.equal(a.packed):
		return false, ignoreEOF(err)
	case p.Size >= a.Content.Size:
		return p.equal(a.Content), nil
	}
	return p.matches(a)
}

// sampler keeps both ends of what is written to it.
type sampler struct {
	size       int64
	head, tail []byte
}

func (s *sampler) Write(p []byte) (int, error) {
	s.size += int64(len(p))
	s.head = append(s.head, p[:min(len(p), sampleSize-len(s.head))]...)
	s.tail = append(s.tail, p[max(0, len(p)-sampleSize):]...)
	s.tail = s.tail[max(0, len(s.tail)-sampleSize):]
	return len(p), nil
}
