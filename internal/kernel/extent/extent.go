// Package extent streams the content of a sparse disk.
//
// A stream is a sequence of frames. Each has a one-byte type, a 64-bit offset and a 64-bit length, both
// big-endian and in bytes. A frame of type 'D' is followed by that many bytes of the disk, and one of type 'Z'
// stands for zeros. The last frame has type 'E', and is followed by an error message, which is empty if the
// stream is complete.
package extent

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"iter"
	"time"
)

const (
	// BlockSize divides the offset and the length of every extent.
	BlockSize = 64 << 10
	// MaxData is the most data that one extent can have.
	MaxData = 4 << 20

	headerSize = 17
	maxMessage = 4 << 10
)

// Frame types.
const (
	typeData = 'D'
	typeZero = 'Z'
	typeEnd  = 'E'
)

// ErrMalformed means that a stream violates the format.
var ErrMalformed = errors.New("malformed extent stream")

// Extent is a range of a disk, in bytes.
type Extent struct {
	Offset, Length int64
	// Data has Length bytes, or is nil if the range is zero.
	Data []byte
}

// End returns the offset of the first byte after e.
func (e Extent) End() int64 { return e.Offset + e.Length }

// Seq yields extents in ascending order without overlap, and ends at the first error. The data of an extent
// is valid only until the next iteration.
type Seq = iter.Seq2[Extent, error]

// Encode writes extents to w. If they end with an error, it sends its message to the reader and returns it.
func Encode(w io.Writer, extents Seq) error {
	for e, err := range extents {
		if err != nil {
			message := []byte("the sender failed: " + err.Error())
			message = message[:min(len(message), maxMessage)]
			_ = writeFrame(w, typeEnd, Extent{Length: int64(len(message)), Data: message}) // a missing end is an error too
			return err
		}
		frameType := byte(typeData)
		if e.Data == nil {
			frameType = typeZero
		}
		if err := writeFrame(w, frameType, e); err != nil {
			return err
		}
	}
	return writeFrame(w, typeEnd, Extent{})
}

func writeFrame(w io.Writer, frameType byte, e Extent) error {
	header := [headerSize]byte{frameType}
	binary.BigEndian.PutUint64(header[1:], uint64(e.Offset))
	binary.BigEndian.PutUint64(header[9:], uint64(e.Length))
	_, err := w.Write(header[:])
	if err == nil && len(e.Data) > 0 {
		_, err = w.Write(e.Data)
	}
	if err != nil {
		return fmt.Errorf("send disk data: %w", err)
	}
	return nil
}

// Decode reads the extents of a disk of size bytes from r, which need not be trusted. It yields
// [io.ErrUnexpectedEOF] if the stream is truncated, ErrMalformed if it is invalid, or the sender's error.
func Decode(r io.Reader, size int64) Seq {
	return func(yield func(Extent, error) bool) {
		d := decoder{r: r, size: size}
		for {
			e, err := d.next()
			if errors.Is(err, io.EOF) || !yield(e, err) || err != nil {
				return
			}
		}
	}
}

type decoder struct {
	r io.Reader
	// end is that of the previous extent.
	end, size int64
	buffer    []byte
}

// next returns io.EOF at the end of a complete stream.
func (d *decoder) next() (Extent, error) {
	header, err := d.read(headerSize)
	if err != nil {
		return Extent{}, err
	}
	frameType := header[0]
	e := Extent{Offset: int64(binary.BigEndian.Uint64(header[1:])), Length: int64(binary.BigEndian.Uint64(header[9:]))}
	if frameType == typeEnd && e.Length >= 0 && e.Length <= maxMessage {
		return Extent{}, d.readOutcome(e.Length)
	}
	validType := frameType == typeZero || (frameType == typeData && e.Length <= MaxData)
	aligned := e.Offset%BlockSize == 0 && e.Length%BlockSize == 0
	inOrder := e.Offset >= d.end && e.Length > 0 && e.Length <= d.size-e.Offset
	if !validType || !aligned || !inOrder {
		return Extent{}, fmt.Errorf("%w: frame %q of %d bytes at offset %d", ErrMalformed, frameType, e.Length, e.Offset)
	}
	d.end = e.End()
	if frameType == typeData {
		e.Data, err = d.read(e.Length)
	}
	return e, err
}

func (d *decoder) readOutcome(length int64) error {
	if length == 0 {
		return io.EOF
	}
	message, err := d.read(length)
	if err != nil {
		return err
	}
	return errors.New(string(message))
}

func (d *decoder) read(n int64) ([]byte, error) {
	if int64(len(d.buffer)) < n {
		d.buffer = make([]byte, n)
	}
	_, err := io.ReadFull(d.r, d.buffer[:n])
	if errors.Is(err, io.EOF) {
		err = io.ErrUnexpectedEOF
	}
	if err != nil {
		return nil, fmt.Errorf("receive disk data: %w", err)
	}
	return d.buffer[:n], nil
}

// Observe yields extents unchanged, and calls f with the current offset: for the first extent, and then at most once
// per interval. If f returns an error, the sequence ends with it.
func Observe(extents Seq, interval time.Duration, f func(offset int64) error) Seq {
	return func(yield func(Extent, error) bool) {
		var calledAt time.Time
		for e, err := range extents {
			if err == nil && time.Since(calledAt) >= interval {
				calledAt = time.Now()
				err = f(e.Offset)
			}
			if !yield(e, err) || err != nil {
				return
			}
		}
	}
}
