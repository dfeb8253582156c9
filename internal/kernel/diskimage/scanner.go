package diskimage

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"io"
)

const (
	// headBytes is the part of a file that can be read in any order.
	headBytes = 1 << 20
	// maxTableBytes limits a structure that is read into memory.
	maxTableBytes = 32 << 20
	// allocationBytes is the unit of [Info.DataBytes].
	allocationBytes = 64 << 10
)

var errLayout = invalidf("the file's tables overlap, are out of order or are too large; convert it with 'qemu-img convert -O qcow2'")

// scanner reads the structures of a file in ascending order.
type scanner struct {
	head     []byte
	source   io.Reader
	position int64
	// minBytes is the size that the file must have according to its structures.
	minBytes int64
	boot     bootArea
}

func newScanner(r io.Reader) (*scanner, error) {
	head, err := io.ReadAll(io.LimitReader(r, headBytes))
	return &scanner{head: head, source: io.MultiReader(bytes.NewReader(head), bufio.NewReaderSize(r, bufferBytes))}, err
}

func (s *scanner) Read(p []byte) (int, error) {
	if s.position > maxFileBytes {
		return 0, invalidf("the file decompresses to more than %d TiB; convert it with 'qemu-img convert -O qcow2'", maxFileBytes>>40)
	}
	n, err := s.source.Read(p)
	s.boot.collect(p[:n], s.position)
	s.position += int64(n)
	return n, err
}

func (s *scanner) skipTo(offset int64) error {
	if offset < s.position {
		return errLayout
	}
	_, err := io.CopyN(io.Discard, s, offset-s.position)
	return endIsTruncation(err)
}

// at returns n bytes at offset. It returns errLayout if the scanner has passed them.
func (s *scanner) at(offset, n int64) ([]byte, error) {
	if offset < 0 || n < 0 || n > maxTableBytes {
		return nil, errLayout
	}
	if offset <= int64(len(s.head))-n {
		return s.head[offset : offset+n : offset+n], nil
	}
	if err := s.skipTo(offset); err != nil {
		return nil, err
	}
	data := make([]byte, n)
	_, err := io.ReadFull(s, data)
	return data, endIsTruncation(err)
}

// locateBootArea notes where the first block of the disk is stored, so that it is kept when the scanner passes it.
func (s *scanner) locateBootArea(offset, length int64, e encoding) {
	s.boot = bootArea{offset: offset, length: length, encoding: e}
	s.boot.collect(s.head, 0)
}

// require notes that the file is truncated unless it has at least size bytes.
func (s *scanner) require(size int64) { s.minBytes = max(s.minBytes, size) }

// finish reads the rest of the file and returns its size. It can be repeated.
func (s *scanner) finish() (int64, error) {
	if _, err := io.Copy(io.Discard, s); err != nil {
		return 0, err
	}
	if s.position < s.minBytes {
		return 0, invalidf("the file is truncated: it has %d of at least %d bytes; %s", s.position, s.minBytes, copyAgain)
	}
	return s.position, nil
}

func endIsTruncation(err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return errTruncated
	}
	return err
}

func le16(b []byte) int64 { return int64(binary.LittleEndian.Uint16(b)) }

func le32(b []byte) int64 { return int64(binary.LittleEndian.Uint32(b)) }

// le64 saturates far above any valid size or offset, so that converting sectors to bytes cannot overflow.
func le64(b []byte) int64 { return int64(min(binary.LittleEndian.Uint64(b), 1<<50)) }

func divideUp(n, unit int64) int64 { return (n + unit - 1) / unit }

func isPowerOfTwo(n int64) bool { return n > 0 && n&(n-1) == 0 }

func hasAt(data []byte, offset int, magic string) bool {
	return len(data) >= offset+len(magic) && string(data[offset:offset+len(magic)]) == magic
}
