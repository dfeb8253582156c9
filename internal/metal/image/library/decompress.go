package library

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/klauspost/compress/zstd"

	"freehold.dev/freehold/internal/kernel/diskimage"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
)

const (
	block = 64 << 10
	// reserveStep is how much space to reserve at a time for data of unknown size.
	reserveStep = 64 << 20
)

var zeros = make([]byte, block)

// decompress writes the contents of src, an artifact or a part of one, to a sparse file at path and returns
// their size and digest. used is the space that the artifact's other files occupy.
func (f *fetch) decompress(ctx context.Context, name string, src io.Reader, path string, used int64) (size int64, digest string, err error) {
	limit := f.limit(name)
	decoder, err := diskimage.Decompress(ctx, src)
	if err != nil {
		return 0, "", contentError(err)
	}
	defer decoder.Close()
	plain := bufio.NewReaderSize(decoder, diskimage.DetectBytes)
	if err := checkStart(name, plain); err != nil {
		return 0, "", err
	}
	if err := fsutil.Remove(path); err != nil {
		return 0, "", fmt.Errorf("remove previous decompressed file: %w", err)
	}
	to, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return 0, "", fmt.Errorf("create decompressed file: %w", fsutil.StripPath(err))
	}
	defer to.Close()

	hash := sha256.New()
	reserved := int64(0)
	for {
		data, err := plain.Peek(block)
		if err != nil && !errors.Is(err, io.EOF) {
			return 0, "", contentError(err)
		}
		n := int64(len(data))
		if n == 0 {
			break
		}
		if size+n > limit {
			return 0, "", errTooLarge(limit)
		}
		hash.Write(data)
		if !bytes.Equal(data, zeros[:n]) {
			used += n
			if used > reserved {
				reserved = used + reserveStep
				if err := f.reserve(ctx, reserved); err != nil {
					return 0, "", err
				}
			}
			if _, err := to.WriteAt(data, size); err != nil {
				return 0, "", fmt.Errorf("write decompressed file: %w", fsutil.StripPath(err))
			}
		}
		size += n
		_, _ = plain.Discard(len(data)) // it is buffered
	}
	if err := errors.Join(to.Truncate(size), shareReadOnly(to, f.library.GID), to.Sync()); err != nil {
		return 0, "", fmt.Errorf("finish decompressed file: %w", fsutil.StripPath(err))
	}
	return size, hex.EncodeToString(hash.Sum(nil)), nil
}

// checkStart rejects a decompressed artifact by its start, before time and space are spent on the rest.
func checkStart(name string, plain *bufio.Reader) error {
	start, err := plain.Peek(diskimage.DetectBytes)
	switch {
	case err != nil && !errors.Is(err, io.EOF):
		return contentError(err)
	case len(start) == 0:
		return fmt.Errorf("%w: file is empty", image.ErrIntegrity)
	case name == kernel && diskimage.Compressed(start):
		// The digest of the inner archive would identify two different stored files: the archive itself,
		// and the kernel in it.
		return fmt.Errorf("%w: file is compressed twice", image.ErrIntegrity)
	case name == rootfs:
		if _, err := diskimage.Detect(start); err != nil {
			return contentError(err)
		}
	}
	return nil
}

// checkDeclaredSize rejects a zstd file whose header declares a size above limit.
func checkDeclaredSize(prefix []byte, limit int64) error {
	var header zstd.Header
	if header.Decode(prefix) == nil && header.HasFCS && header.FrameContentSize > uint64(limit) {
		return errTooLarge(limit)
	}
	return nil
}

// contentError translates an error of package diskimage.
func contentError(err error) error {
	if diskimage.IsInvalid(err) {
		return fmt.Errorf("%w: %w", image.ErrIntegrity, err)
	}
	return fmt.Errorf("read the file: %w", fsutil.StripPath(err))
}

// reserve reserves bytes in addition to the space of the verified artifacts.
func (f *fetch) reserve(ctx context.Context, bytes int64) error {
	return f.library.Pool.Reserve(ctx, poolKey(f.ref), f.verifiedBytes+bytes)
}
