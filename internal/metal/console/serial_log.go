package console

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"

	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
)

// blockSize is the granularity of hole punching.
const blockSize = 4096

// logSize returns the size of the log, or 0 if it does not exist.
func logSize(path string) int64 {
	info, err := os.Stat(path)
	if err != nil {
		return 0
	}
	return info.Size()
}

// readLog returns up to the last Scrollback bytes of the log after offset from, and the end offset.
func readLog(path string, from int64) (data []byte, end int64, err error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, 0, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return nil, 0, err
	}
	size := info.Size()
	from = max(from, size-Scrollback, 0)
	data = make([]byte, max(size-from, 0))
	n, err := f.ReadAt(data, from)
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return data[:n], from + int64(n), err
}

// ReadLog returns up to Scrollback bytes of a VM's serial output. They start at offset or, unless tail
// is negative, that many lines before the end.
func (b *Broker) ReadLog(id string, offset int64, tail int) (metalv1.SerialLog, error) {
	page := metalv1.SerialLog{Data: []byte{}}
	f, err := os.Open(b.logPath(id))
	if errors.Is(err, os.ErrNotExist) { // the VM has not run yet
		return page, nil
	}
	if err != nil {
		return page, fmt.Errorf("open console log: %w", err)
	}
	defer f.Close()
	if page.Size, err = f.Seek(0, io.SeekEnd); err != nil {
		return page, fmt.Errorf("measure console log: %w", err)
	}
	oldest := max(page.Size-LogSize, 0)
	if tail >= 0 {
		if offset, err = tailOffset(f, oldest, page.Size, tail); err != nil {
			return page, fmt.Errorf("read the end of console log: %w", err)
		}
	}
	if offset > page.Size { // the log was truncated
		offset = 0
	}
	start := max(offset, oldest)
	if page.Data, err = io.ReadAll(io.NewSectionReader(f, start, min(page.Size-start, Scrollback))); err != nil {
		return page, fmt.Errorf("read console log: %w", err)
	}
	page.Skipped = start - offset
	page.Next = start + int64(len(page.Data))
	return page, nil
}

// tailOffset returns where the last lines of the range from start to end begin.
func tailOffset(r io.ReaderAt, start, end int64, lines int) (int64, error) {
	if lines == 0 {
		return end, nil
	}
	buf := make([]byte, chunkSize)
	end-- // a final newline does not begin a line
	for end > start {
		chunk := buf[:min(end-start, chunkSize)]
		end -= int64(len(chunk))
		if _, err := r.ReadAt(chunk, end); err != nil {
			return 0, err
		}
		for i := bytes.LastIndexByte(chunk, '\n'); i >= 0; i = bytes.LastIndexByte(chunk[:i], '\n') {
			lines--
			if lines == 0 {
				return end + int64(i) + 1, nil
			}
		}
	}
	return start, nil
}

// trimLog punches a hole in all but the last LogSize bytes, which is safe while QEMU appends. If
// the file system does not support holes, it truncates the log.
func trimLog(path string) error {
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	hole := (info.Size() - LogSize) / blockSize * blockSize // rounded down to whole blocks
	if hole <= 0 {
		return nil
	}
	err = unix.Fallocate(int(f.Fd()), unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, 0, hole)
	if errors.Is(err, unix.EOPNOTSUPP) {
		err = f.Truncate(0)
	}
	if err != nil {
		return fmt.Errorf("trim console log: %w", err)
	}
	return nil
}

// missed returns the part of log that precedes first, the initial output of a new connection. QEMU
// does not replay earlier output to a new client, and the end of the log may overlap first.
func missed(log, first []byte) []byte {
	if i := bytes.LastIndex(log, first); i >= 0 {
		return log[:i]
	}
	for n := min(len(log), len(first)); n > 0; n-- {
		if bytes.HasSuffix(log, first[:n]) {
			return log[:len(log)-n]
		}
	}
	return log
}
