// Package streamstate stores a stream's disk buffer and dead letters in its state directory.
//
// Both are tables of one SQLite database, which the stream's process and the agent can open at the
// same time. The agent therefore lists, replays and purges dead letters whether or not the stream runs.
package streamstate

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"time"

	"zombiezen.com/go/sqlite"
	"zombiezen.com/go/sqlite/sqlitex"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/diskspace"
)

const (
	fileName = "messages.db"
	// busyTimeout is how long to wait for another process's transaction.
	busyTimeout = 10 * time.Second
	// maxReserveBytes limits the disk space that is kept free.
	maxReserveBytes = 64 << 20
)

// ErrDiskFull means that the file system has too little space to store more messages.
var ErrDiskFull = errors.New("the disk is full")

var errClosed = errors.New("the store is closed")

// The triggers keep the depth of both queues, so that reading it does not scan them.
const schema = `
CREATE TABLE buffer (id INTEGER PRIMARY KEY AUTOINCREMENT, stored_at INTEGER, messages INTEGER, batch BLOB);
CREATE TABLE dead_letters (
	id INTEGER PRIMARY KEY AUTOINCREMENT, failed_at INTEGER, stage TEXT, error TEXT, attempts INTEGER, batch BLOB);
CREATE TABLE external_buffers (path TEXT PRIMARY KEY, transformed INTEGER);
CREATE TABLE depth (buffered INTEGER, buffered_bytes INTEGER, dead INTEGER, dead_bytes INTEGER);
INSERT INTO depth VALUES (0, 0, 0, 0);
CREATE TRIGGER buffer_insert AFTER INSERT ON buffer BEGIN
	UPDATE depth SET buffered = buffered + new.messages, buffered_bytes = buffered_bytes + length(new.batch);
END;
CREATE TRIGGER buffer_delete AFTER DELETE ON buffer BEGIN
	UPDATE depth SET buffered = buffered - old.messages, buffered_bytes = buffered_bytes - length(old.batch);
END;
CREATE TRIGGER dead_letter_insert AFTER INSERT ON dead_letters BEGIN
	UPDATE depth SET dead = dead + 1, dead_bytes = dead_bytes + length(new.batch) + length(new.error);
END;
CREATE TRIGGER dead_letter_delete AFTER DELETE ON dead_letters BEGIN
	UPDATE depth SET dead = dead - 1, dead_bytes = dead_bytes - length(old.batch) - length(old.error);
END;
PRAGMA user_version = 1;`

// Store is the message database of one stream. It is safe for concurrent use.
type Store struct {
	dir string

	mu sync.Mutex
	// conn is nil once the store is closed.
	conn *sqlite.Conn
}

// Exists reports whether the state directory dir has a message database.
func Exists(dir string) bool {
	_, err := os.Stat(filepath.Join(dir, fileName))
	return !errors.Is(err, fs.ErrNotExist)
}

// Open opens or creates the message database in the state directory dir, which must exist.
func Open(dir string) (*Store, error) {
	path := filepath.Join(dir, fileName)
	conn, err := sqlite.OpenConn(path, sqlite.OpenReadWrite, sqlite.OpenCreate)
	if err != nil {
		return nil, fmt.Errorf("open %s: %w", path, err)
	}
	conn.SetBusyTimeout(busyTimeout)
	s := &Store{dir: dir, conn: conn}
	deadline := time.Now().Add(busyTimeout)
	err = s.initialize()
	// SQLite does not wait for its lock if two processes switch a new database to WAL mode at once.
	for sqlite.ErrCode(err).ToPrimary() == sqlite.ResultBusy && time.Now().Before(deadline) {
		<-time.After(10 * time.Millisecond)
		err = s.initialize()
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("open %s: %w", path, err), conn.Close())
	}
	return s, nil
}

func (s *Store) initialize() error {
	if err := s.pragmas("synchronous = FULL", "temp_store = MEMORY", "journal_size_limit = 8388608"); err != nil {
		return err
	}
	if exists, err := s.hasSchema(); err != nil || exists {
		return err
	}
	if err := s.pragmas("auto_vacuum = FULL", "journal_mode = WAL"); err != nil {
		return err
	}
	return s.write(func() error {
		if exists, err := s.hasSchema(); err != nil || exists {
			return err // another process was first
		}
		return sqlitex.ExecuteScript(s.conn, schema, nil)
	})
}

func (s *Store) hasSchema() (bool, error) {
	version := 0
	err := s.query("PRAGMA user_version", func(row *sqlite.Stmt) error {
		version = row.ColumnInt(0)
		return nil
	})
	if version > 1 {
		return false, fmt.Errorf("format %d needs a newer agent", version)
	}
	return version == 1, err
}

// DisableSync makes writes return before they are on disk. They still survive a crash of the process,
// but a power failure can lose the latest ones.
func (s *Store) DisableSync() error {
	return s.locked(func() error { return s.pragmas("synchronous = NORMAL") })
}

// Close closes the database. Later calls of any method fail.
func (s *Store) Close() error {
	return s.locked(func() error {
		conn := s.conn
		s.conn = nil
		return conn.Close()
	})
}

// Backlog returns the depth of the disk buffer and the dead letters, without their limits.
func (s *Store) Backlog() (hubv1.Backlog, error) {
	var b hubv1.Backlog
	err := s.locked(func() error {
		return s.query("SELECT buffered, buffered_bytes, dead, dead_bytes FROM depth", func(row *sqlite.Stmt) error {
			b.Buffer = hubv1.QueueDepth{Messages: row.ColumnInt64(0), Bytes: row.ColumnInt64(1)}
			b.DeadLetters = hubv1.QueueDepth{Messages: row.ColumnInt64(2), Bytes: row.ColumnInt64(3)}
			return nil
		})
	})
	if err != nil {
		return b, fmt.Errorf("read the backlog: %w", err)
	}
	return b, nil
}

// Inspect returns the backlog of the stream with the state directory dir, including its external
// buffers. It creates nothing.
func Inspect(dir string) (hubv1.Backlog, error) { return inspect(dir, (*Store).TotalBacklog) }

// InspectInternal is like [Inspect] without the external buffers, whose writers a reader would block.
func InspectInternal(dir string) (hubv1.Backlog, error) { return inspect(dir, (*Store).Backlog) }

func inspect(dir string, read func(*Store) (hubv1.Backlog, error)) (hubv1.Backlog, error) {
	if !Exists(dir) {
		return hubv1.Backlog{}, nil
	}
	s, err := Open(dir)
	if err != nil {
		return hubv1.Backlog{}, err
	}
	defer s.Close()
	return read(s)
}

// reserve returns the bytes that must stay free on a disk of the given size.
type reserve func(total int64) int64

func bufferReserve(total int64) int64 { return min(maxReserveBytes, total/2) }

// deadLetterReserve is smaller, because a buffer that has filled the disk can drain only if its bad
// messages have somewhere to go.
func deadLetterReserve(total int64) int64 { return bufferReserve(total) / 2 }

// checkSpace returns ErrDiskFull unless the reserve remains after size bytes are stored. Deleting from
// SQLite needs space too, so a queue that had filled the disk could never shrink.
func (s *Store) checkSpace(size int64, keep reserve) error {
	disk, err := diskspace.Of(s.dir)
	if err != nil {
		return err
	}
	// New data is written twice: to the log, and later to the database.
	if disk.Total == 0 || disk.Available-2*size >= keep(disk.Total) {
		return nil
	}
	return fmt.Errorf("%w: %s has %d KiB free, and %d KiB are reserved", ErrDiskFull, s.dir, disk.Available>>10, keep(disk.Total)>>10)
}

// grow is like write, for a transaction that adds size bytes. It can return ErrDiskFull.
func (s *Store) grow(size int64, keep reserve, f func() error) error {
	err := s.locked(func() error {
		if s.checkSpace(size, keep) == nil {
			return nil
		}
		// A checkpoint returns the space of deleted messages. If it fails, so does the next check.
		_ = s.pragmas("wal_checkpoint(TRUNCATE)")
		return s.checkSpace(size, keep)
	})
	if err != nil {
		return err
	}
	return s.write(f)
}

// write calls f in a transaction.
func (s *Store) write(f func() error) error {
	return s.locked(func() error {
		if err := s.exec("BEGIN IMMEDIATE"); err != nil {
			return err
		}
		err := f()
		if err == nil {
			err = s.exec("COMMIT")
		}
		if !s.conn.AutocommitEnabled() {
			err = errors.Join(err, s.exec("ROLLBACK"))
		}
		return err
	})
}

func (s *Store) locked(f func() error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.conn == nil {
		return errClosed
	}
	return f()
}

func (s *Store) pragmas(settings ...string) error {
	for _, setting := range settings {
		if err := sqlitex.ExecuteTransient(s.conn, "PRAGMA "+setting, nil); err != nil {
			return fmt.Errorf("set %s: %w", setting, err)
		}
	}
	return nil
}

func (s *Store) exec(statement string, args ...any) error { return s.query(statement, nil, args...) }

// errStop ends a query early without failing it.
var errStop = errors.New("enough rows")

func (s *Store) query(statement string, each func(*sqlite.Stmt) error, args ...any) error {
	err := sqlitex.Execute(s.conn, statement, &sqlitex.ExecOptions{Args: args, ResultFunc: each})
	if errors.Is(err, errStop) {
		return nil
	}
	return err
}
