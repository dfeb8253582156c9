package tail

import (
	"bytes"
	"errors"
	"hash/crc32"
	"io"
	"os"
)

// sampleSize is the number of bytes at each end of a file that a fingerprint covers.
const sampleSize = 1024

// fingerprint identifies the first Size bytes of a file. An inode is not enough: it survives a
// truncation, and is reused after a deletion.
type fingerprint struct {
	Size    int64  `json:"size"`
	HeadSum uint32 `json:"head_sum"`
	TailSum uint32 `json:"tail_sum"`
	// head is the first sample. It is not stored.
	head []byte
}

func newFingerprint(size int64, head, tail []byte) fingerprint {
	return fingerprint{Size: size, HeadSum: crc32.ChecksumIEEE(head), TailSum: crc32.ChecksumIEEE(tail), head: head}
}

func (p fingerprint) equal(o fingerprint) bool {
	return p.Size == o.Size && p.HeadSum == o.HeadSum && p.TailSum == o.TailSum
}

// matches reports whether f starts with the content that p identifies.
func (p fingerprint) matches(f io.ReaderAt) (bool, error) {
	sample := make([]byte, min(p.Size, sampleSize))
	if _, err := f.ReadAt(sample, 0); err != nil || crc32.ChecksumIEEE(sample) != p.HeadSum {
		return false, ignoreEOF(err)
	}
	if _, err := f.ReadAt(sample, p.Size-int64(len(sample))); err != nil {
		return false, ignoreEOF(err)
	}
	return crc32.ChecksumIEEE(sample) == p.TailSum, nil
}

// extends reports whether p's content is longer than that of o, and starts in the same way.
func (p fingerprint) extends(o fingerprint) bool {
	return len(o.head) > 0 && p.Size > o.Size && bytes.HasPrefix(p.head, o.head)
}

// source is the content of an open file.
type source interface {
	io.ReaderAt
	io.Closer
	// fingerprint identifies the whole content. It returns [io.EOF] during a truncation.
	fingerprint() (fingerprint, error)
	startsWith(fingerprint) (bool, error)
}

// plainFile is the [source] for a file that is not compressed.
type plainFile struct{ *os.File }

func (f plainFile) fingerprint() (fingerprint, error) {
	info, err := f.Stat()
	if err != nil {
		return fingerprint{}, err
	}
	n := min(info.Size(), sampleSize)
	head, tail := make([]byte, n), make([]byte, n)
	if _, err := f.ReadAt(head, 0); err != nil {
		return fingerprint{}, err
	}
	if _, err := f.ReadAt(tail, info.Size()-n); err != nil {
		return fingerprint{}, err
	}
	return newFingerprint(info.Size(), head, tail), nil
}

func (f plainFile) startsWith(p fingerprint) (bool, error) { return p.matches(f) }

func ignoreEOF(err error) error {
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}
