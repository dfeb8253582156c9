package streamstate

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strconv"
	"time"

	"zombiezen.com/go/sqlite"
	"zombiezen.com/go/sqlite/sqlitex"

	hubv1 "freehold.dev/freehold/api/hub"
)

// ExternalBuffer is a file of Bento's sqlite buffer that a version of the stream has used. The store
// remembers it so that its messages are not forgotten when a later version no longer names it.
type ExternalBuffer struct {
	// Path is absolute.
	Path string
	// Transformed means that the messages need the post_processors of the version that stored them.
	Transformed bool
}

// RememberExternal records b, replacing any record with the same path.
func (s *Store) RememberExternal(b ExternalBuffer) error {
	return s.write(func() error { return s.exec("REPLACE INTO external_buffers VALUES (?, ?)", b.Path, b.Transformed) })
}

// ForgetExternal removes the record of the buffer at path. It leaves the file alone.
func (s *Store) ForgetExternal(path string) error {
	return s.write(func() error { return s.exec("DELETE FROM external_buffers WHERE path = ?", path) })
}

// ExternalBuffers returns the recorded buffers, sorted by path.
func (s *Store) ExternalBuffers() ([]ExternalBuffer, error) {
	var buffers []ExternalBuffer
	err := s.locked(func() error {
		return s.query("SELECT path, transformed FROM external_buffers ORDER BY path", func(row *sqlite.Stmt) error {
			buffers = append(buffers, ExternalBuffer{Path: row.ColumnText(0), Transformed: row.ColumnBool(1)})
			return nil
		})
	})
	if err != nil {
		return nil, fmt.Errorf("list external buffers: %w", err)
	}
	return buffers, nil
}

// TotalBacklog is like [Store.Backlog], but includes the external buffers.
func (s *Store) TotalBacklog() (hubv1.Backlog, error) {
	backlog, err := s.Backlog()
	if err != nil {
		return backlog, err
	}
	buffers, err := s.ExternalBuffers()
	if err != nil {
		return backlog, err
	}
	for _, b := range buffers {
		depth, err := b.Depth()
		if err != nil {
			return backlog, err
		}
		backlog.Buffer.Messages += depth.Messages
		backlog.Buffer.Bytes += depth.Bytes
	}
	return backlog, nil
}

// sampleBytes is how much of an external buffer Depth reads. Reading blocks the buffer's writer.
const sampleBytes = 512 << 10

// Depth returns the content of the buffer, which is empty if the file does not exist. For a large
// buffer, it extrapolates from the oldest batches.
func (b ExternalBuffer) Depth() (hubv1.QueueDepth, error) {
	var depth hubv1.QueueDepth
	info, err := os.Stat(b.Path)
	if errors.Is(err, fs.ErrNotExist) || (err == nil && info.Size() == 0) {
		return depth, nil
	}
	conn, err := sqlite.OpenConn(b.Path, sqlite.OpenReadWrite) // recovery from a crash needs to write
	if err != nil {
		return depth, fmt.Errorf("open buffer %s: %w", b.Path, err)
	}
	defer conn.Close()
	conn.SetBusyTimeout(time.Second)

	// Each row is a batch, whose bytes 5 to 8 hold its number of messages.
	const query = "SELECT hex(substr(content, 5, 4)), length(content), (SELECT max(id) FROM messages) - id FROM messages ORDER BY id"
	var sampled, remaining int64
	err = sqlitex.Execute(conn, query, &sqlitex.ExecOptions{ResultFunc: func(row *sqlite.Stmt) error {
		if depth.Bytes >= sampleBytes {
			return errStop
		}
		messages, err := strconv.ParseInt(row.ColumnText(0), 16, 64)
		depth.Messages += messages
		depth.Bytes += row.ColumnInt64(1)
		remaining = row.ColumnInt64(2)
		sampled++
		return err
	}})
	switch {
	case errors.Is(err, errStop):
		depth.Messages += depth.Messages * remaining / sampled
		depth.Bytes += depth.Bytes * remaining / sampled
	case err != nil:
		return depth, fmt.Errorf("read buffer %s: %w", b.Path, err)
	}
	return depth, nil
}
