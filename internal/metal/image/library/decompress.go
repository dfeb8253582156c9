package library

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"

	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
)

const (
	// maxWindow bounds the decoder's memory. It is the window size of zstd --long.
	maxWindow = 128 << 20
	block     = 64 << 10
	// reserveStep is how much space to reserve at a time for data of unknown size.
	reserveStep = 64 << 20
)

var (
	gzipMagic = []byte{0x1f, 0x8b}
	zstdMagic = []byte{0x28, 0xb5, 0x2f, 0xfd}
	xzMagic   = []byte("\xfd7zXZ\x00")
	zeros     = make([]byte, block)
)

var errCorrupt = fmt.Errorf("%w: compressed data is corrupt or truncated", image.ErrIntegrity)

func compressed(prefix []byte) bool {
	// A zstd file can start with a skippable frame, as files written by pzstd do. The magic number of
	// such a frame ranges from 0x184d2a50 to 0x184d2a5f.
	skippable := len(prefix) >= 4 && binary.LittleEndian.Uint32(prefix)&^0xf == 0x184d2a50
	return skippable || bytes.HasPrefix(prefix, gzipMagic) || bytes.HasPrefix(prefix, zstdMagic) || bytes.HasPrefix(prefix, xzMagic)
}

// decompress writes the contents of src to a sparse file at path and returns their size and digest.
func (f *fetch) decompress(ctx context.Context, name string, src *os.File, path string) (size int64, digest string, err error) {
	limit := f.limit(name)
	plain, err := newDecompressor(ctx, src, limit)
	if err != nil {
		return 0, "", err
	}
	defer plain.Close()
	if err := fsutil.Remove(path); err != nil {
		return 0, "", fmt.Errorf("remove previous decompressed file: %w", err)
	}
	to, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return 0, "", fmt.Errorf("create decompressed file: %w", fsutil.StripPath(err))
	}
	defer to.Close()

	hash := sha256.New()
	buffer := make([]byte, block)
	var start []byte
	used := fsutil.Allocated(src.Name())
	reserved := int64(0)
	for {
		if err := ctx.Err(); err != nil {
			return 0, "", context.Cause(ctx)
		}
		n, err := io.ReadFull(plain, buffer)
		size += int64(n)
		if size > limit {
			return 0, "", errTooLarge(limit)
		}
		// Reject a kernel that is compressed twice. The digest of the inner archive would otherwise
		// identify two different stored files: the archive itself, and the kernel in it.
		firstBlock := size == int64(n)
		if name == kernel && firstBlock && compressed(buffer[:n]) {
			return 0, "", fmt.Errorf("%w: file is compressed twice", image.ErrIntegrity)
		}
		if name == rootfs && len(start) < probeBytes {
			// Do not spend time and space on the rest of something that is not a disk.
			start = append(start, buffer[:n]...)
			if len(start) >= probeBytes && !qcow2.IsQCOW2(start) {
				if err := checkRaw(start); err != nil {
					return 0, "", err
				}
			}
		}
		hash.Write(buffer[:n])
		if !bytes.Equal(buffer[:n], zeros[:n]) {
			used += int64(n)
			if used > reserved {
				reserved = used + reserveStep
				if err := f.reserve(ctx, reserved); err != nil {
					return 0, "", err
				}
			}
			if _, err := to.WriteAt(buffer[:n], size-int64(n)); err != nil {
				return 0, "", fmt.Errorf("write decompressed file: %w", fsutil.StripPath(err))
			}
		}
		if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
			// ReadFull also returns ErrUnexpectedEOF for a short final block. Only the decoder's
			// own error distinguishes that from a truncated stream.
			if errors.Is(plain.lastErr, io.EOF) {
				break
			}
			err = plain.lastErr
		}
		if errors.Is(err, zstd.ErrWindowSizeExceeded) {
			return 0, "", fmt.Errorf("%w: zstd window exceeds %d MiB", image.ErrIntegrity, maxWindow>>20)
		}
		if err != nil {
			return 0, "", errCorrupt
		}
	}
	if size == 0 {
		return 0, "", fmt.Errorf("%w: file is empty", image.ErrIntegrity)
	}
	if err := errors.Join(to.Truncate(size), shareReadOnly(to, f.library.GID), to.Sync()); err != nil {
		return 0, "", fmt.Errorf("finish decompressed file: %w", fsutil.StripPath(err))
	}
	return size, hex.EncodeToString(hash.Sum(nil)), nil
}

// reserve reserves bytes in addition to the space of the verified artifacts.
func (f *fetch) reserve(ctx context.Context, bytes int64) error {
	return f.library.Pool.Reserve(ctx, poolKey(f.ref), f.verifiedBytes+bytes)
}

// decompressor records the last error of its decoder.
type decompressor struct {
	io.Reader
	lastErr error
	close   func()
}

func (p *decompressor) Read(b []byte) (int, error) {
	n, err := p.Reader.Read(b)
	if err != nil {
		p.lastErr = err
	}
	return n, err
}

func (p *decompressor) Close() { p.close() }

// newDecompressor returns a gzip, xz or zstd reader for src. It fails early if the header declares
// a size above limit.
func newDecompressor(ctx context.Context, src *os.File, limit int64) (*decompressor, error) {
	prefix, err := readPrefix(src, 64)
	if err != nil {
		return nil, fmt.Errorf("read file header: %w", err)
	}
	if bytes.HasPrefix(prefix, xzMagic) {
		r, err := newXZReader(ctx, src)
		if err != nil {
			return nil, err
		}
		return &decompressor{Reader: r, close: func() {}}, nil
	}
	if bytes.HasPrefix(prefix, gzipMagic) {
		r, err := gzip.NewReader(src)
		if err != nil {
			return nil, errCorrupt
		}
		return &decompressor{Reader: r, close: func() { _ = r.Close() }}, nil
	}
	var header zstd.Header
	if err := header.Decode(prefix); err != nil {
		return nil, errCorrupt
	}
	if header.HasFCS && header.FrameContentSize > uint64(limit) {
		return nil, errTooLarge(limit)
	}
	r, err := zstd.NewReader(src, zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(true), zstd.WithDecoderMaxWindow(maxWindow))
	if err != nil {
		return nil, errCorrupt
	}
	return &decompressor{Reader: r, close: r.Close}, nil
}
