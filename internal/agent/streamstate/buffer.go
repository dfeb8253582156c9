package streamstate

import (
	"fmt"
	"io"
	"time"

	"github.com/vmihailenco/msgpack/v5"
	"zombiezen.com/go/sqlite"
)

// Message is a stored message.
type Message struct {
	Content  []byte         `msgpack:"c"`
	Metadata map[string]any `msgpack:"m,omitempty"`
}

// Batch is a list of messages, encoded for storage.
type Batch struct {
	messages int
	data     []byte
}

// NewBatch encodes messages.
func NewBatch(messages ...Message) (Batch, error) {
	data, err := msgpack.Marshal(messages)
	if err != nil {
		return Batch{}, fmt.Errorf("encode messages: %w", err)
	}
	return Batch{messages: len(messages), data: data}, nil
}

// Size returns the bytes that b adds to the depth of a queue.
func (b Batch) Size() int64 { return int64(len(b.data)) }

func decodeBatch(r io.Reader) ([]Message, error) {
	decoder := msgpack.GetDecoder()
	defer msgpack.PutDecoder(decoder)
	decoder.Reset(r)
	var messages []Message
	if err := decoder.Decode(&messages); err != nil {
		return nil, fmt.Errorf("decode messages: %w", err)
	}
	return messages, nil
}

// Entry is a batch in the buffer. IDs increase, and are never reused.
type Entry struct {
	ID       int64
	Messages []Message
}

// Append adds batches to the end of the buffer, all or none. It can return [ErrDiskFull].
func (s *Store) Append(batches []Batch) error {
	var size int64
	for _, b := range batches {
		size += b.Size()
	}
	now := time.Now().UnixMilli()
	return s.grow(size, bufferReserve, func() error {
		for _, b := range batches {
			if err := s.exec("INSERT INTO buffer (stored_at, messages, batch) VALUES (?, ?, ?)", now, b.messages, b.data); err != nil {
				return fmt.Errorf("append to the buffer: %w", err)
			}
		}
		return nil
	})
}

// Read returns the next entries after the one with the ID after. It stops once it has read maxBytes.
func (s *Store) Read(after int64, maxBytes int) ([]Entry, error) {
	var entries []Entry
	err := s.locked(func() error {
		return s.query("SELECT id, batch FROM buffer WHERE id > ? ORDER BY id", func(row *sqlite.Stmt) error {
			messages, err := decodeBatch(row.ColumnReader(1))
			if err != nil {
				return fmt.Errorf("entry %d: %w", row.ColumnInt64(0), err)
			}
			entries = append(entries, Entry{ID: row.ColumnInt64(0), Messages: messages})
			maxBytes -= row.ColumnLen(1)
			if maxBytes <= 0 {
				return errStop
			}
			return nil
		}, after)
	})
	if err != nil {
		return nil, fmt.Errorf("read the buffer: %w", err)
	}
	return entries, nil
}

// Remove deletes entries from the buffer.
func (s *Store) Remove(ids []int64) error {
	return s.write(func() error {
		for _, id := range ids {
			if err := s.exec("DELETE FROM buffer WHERE id = ?", id); err != nil {
				return fmt.Errorf("remove from the buffer: %w", err)
			}
		}
		return nil
	})
}

// Oldest returns when the first entry of the buffer was stored, or the zero time if there is none.
func (s *Store) Oldest() (time.Time, error) {
	var oldest time.Time
	err := s.locked(func() error {
		return s.query("SELECT stored_at FROM buffer ORDER BY id LIMIT 1", func(row *sqlite.Stmt) error {
			oldest = time.UnixMilli(row.ColumnInt64(0))
			return nil
		})
	})
	if err != nil {
		return oldest, fmt.Errorf("read the buffer: %w", err)
	}
	return oldest, nil
}
