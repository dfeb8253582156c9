package streamstate

import (
	"fmt"
	"time"

	"zombiezen.com/go/sqlite"
)

// DeadLetter is a message that could not be delivered, as it was before the pipeline processed it.
type DeadLetter struct {
	// ID is assigned by the store. IDs increase, and are never reused.
	ID       int64
	FailedAt time.Time
	// Stage names the component that failed, such as "output (sql_insert)".
	Stage string
	// Error is the error of the last attempt, without secrets.
	Error    string
	Attempts int
	Message  Message
}

// AddDeadLetter stores l. It can return [ErrDiskFull].
func (s *Store) AddDeadLetter(l DeadLetter) error {
	batch, err := NewBatch(l.Message)
	if err == nil {
		err = s.grow(batch.Size(), deadLetterReserve, func() error {
			return s.exec("INSERT INTO dead_letters (failed_at, stage, error, attempts, batch) VALUES (?, ?, ?, ?, ?)",
				l.FailedAt.UnixMilli(), l.Stage, l.Error, l.Attempts, batch.data)
		})
	}
	if err != nil {
		return fmt.Errorf("store a dead letter: %w", err)
	}
	return nil
}

// pageBytes is the size after which DeadLetters stops reading.
const pageBytes = 4 << 20

// DeadLetters returns up to limit dead letters that follow the ID after, oldest first. It returns fewer
// if they are large, so only an empty result marks the end.
func (s *Store) DeadLetters(after int64, limit int) ([]DeadLetter, error) {
	const query = "SELECT id, failed_at, stage, error, attempts, batch FROM dead_letters WHERE id > ? ORDER BY id LIMIT ?"
	var letters []DeadLetter
	size := 0
	err := s.locked(func() error {
		return s.query(query, func(row *sqlite.Stmt) error {
			l := DeadLetter{
				ID: row.ColumnInt64(0), FailedAt: time.UnixMilli(row.ColumnInt64(1)).UTC(),
				Stage: row.ColumnText(2), Error: row.ColumnText(3), Attempts: row.ColumnInt(4),
			}
			messages, err := decodeBatch(row.ColumnReader(5))
			if err != nil {
				return fmt.Errorf("dead letter %d: %w", l.ID, err)
			}
			if len(messages) != 1 {
				return fmt.Errorf("dead letter %d has %d messages", l.ID, len(messages))
			}
			l.Message = messages[0]
			letters = append(letters, l)
			size += row.ColumnLen(5) + len(l.Error)
			if size >= pageBytes {
				return errStop
			}
			return nil
		}, after, max(limit, 0))
	})
	if err != nil {
		return nil, fmt.Errorf("read dead letters: %w", err)
	}
	return letters, nil
}

// LastDeadLetter returns the ID of the newest dead letter, or 0 if there is none.
func (s *Store) LastDeadLetter() (int64, error) { return s.lastID("dead_letters") }

// Replay moves dead letters to the end of the buffer, oldest first, and returns how many it moved, even
// with an error. Each is in exactly one of the queues at all times. The buffer's limit does not apply.
func (s *Store) Replay(sel Selection) (int64, error) {
	n, err := s.take("dead_letters", sel, func(id int64) error {
		// Delete first, so that the insert reuses the pages and the file does not grow.
		var batch []byte
		err := s.query("DELETE FROM dead_letters WHERE id = ? RETURNING batch", func(row *sqlite.Stmt) error {
			batch = make([]byte, row.ColumnLen(0))
			row.ColumnBytes(0, batch)
			return nil
		}, id)
		if err != nil {
			return err
		}
		return s.exec("INSERT INTO buffer (stored_at, messages, batch) VALUES (?, 1, ?)", time.Now().UnixMilli(), batch)
	})
	if err != nil {
		return n, fmt.Errorf("replay dead letters: %w", err)
	}
	return n, nil
}

// Purge deletes dead letters and returns how many it deleted, even with an error.
func (s *Store) Purge(sel Selection) (int64, error) {
	n, err := s.take("dead_letters", sel, func(id int64) error { return s.exec("DELETE FROM dead_letters WHERE id = ?", id) })
	if err != nil {
		return n, fmt.Errorf("purge dead letters: %w", err)
	}
	return n, nil
}
