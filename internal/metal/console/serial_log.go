package console

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"

	"golang.org/x/sys/unix"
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
