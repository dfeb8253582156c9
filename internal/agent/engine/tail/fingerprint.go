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
	Size int64  `json:"size"`
	Sum  uint32 `json:"sum"`
	// head is the first sample. It is not stored.
	head []byte
}

// takeFingerprint returns [io.EOF] if f is shorter than size.
func takeFingerprint(f *os.File, size int64) (fingerprint, error) {
	n := min(size, sampleSize)
	samples := make([]byte, 2*n)
	if _, err := f.ReadAt(samples[:n], 0); err != nil {
		return fingerprint{}, err
	}
	if _, err := f.ReadAt(samples[n:], size-n); err != nil {
		return fingerprint{}, err
	}
	return fingerprint{Size: size, Sum: crc32.ChecksumIEEE(samples), head: samples[:n]}, nil
}

// matches reports whether f starts with the content that p identifies.
func (p fingerprint) matches(f *os.File) (bool, error) {
	now, err := takeFingerprint(f, p.Size)
	if err != nil {
		return false, ignoreEOF(err)
	}
	return now.Sum == p.Sum, nil
}

// extends reports whether p's content is longer than that of o, and starts in the same way.
func (p fingerprint) extends(o fingerprint) bool {
	return o.Size > 0 && p.Size > o.Size && bytes.HasPrefix(p.head, o.head)
}

func ignoreEOF(err error) error {
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}
