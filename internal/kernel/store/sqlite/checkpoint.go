package sqlite

import (
	"os"
	"time"
)

const (
	// walLimit is the size in bytes at which the write-ahead log is truncated.
	walLimit         = 64 << 20
	walCheckInterval = time.Second
	// walBusyTimeout is how long truncation waits for views that are reading the log.
	walBusyTimeout = 50 * time.Millisecond
)

// wal bounds the size of the write-ahead log. SQLite restarts the log after a checkpoint only if no
// view is reading it, so overlapping views could make it grow forever.
type wal struct {
	path    string
	limit   int64
	checked time.Time
}

// truncateIfLarge must be called between transactions of c.
func (l *wal) truncateIfLarge(c *conn) error {
	if time.Since(l.checked) < walCheckInterval {
		return nil
	}
	l.checked = time.Now()
	if info, err := os.Stat(l.path); err != nil || info.Size() < l.limit {
		return err
	}
	return checkpoint(c, "TRUNCATE")
}

// checkpoint copies the write-ahead log to the database, so that the next transaction starts the log
// over. It must be called between transactions of c.
func checkpoint(c *conn, mode string) error {
	// Views that start after the checkpoint read the database file and do not block truncation.
	c.SetBusyTimeout(walBusyTimeout)
	defer c.SetBlockOnBusy()
	return c.Exec("PRAGMA wal_checkpoint(" + mode + ")")
}
