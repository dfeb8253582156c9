package sqlite

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"

	"golang.org/x/sys/unix"
	"zombiezen.com/go/sqlite"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/store"
)

// corruptf returns an error that wraps [store.ErrCorrupt].
func corruptf(format string, args ...any) error {
	return fmt.Errorf("%w: %w", store.ErrCorrupt, fmt.Errorf(format, args...))
}

// damage remembers the first corruption that any connection of a store has seen.
type damage struct {
	remedy string
	logger *slog.Logger
	first  atomic.Pointer[remedyError]
}

// remedyError is an error with instructions for the operator.
type remedyError struct {
	error
	remedy string
}

func (e *remedyError) Error() string { return e.error.Error() + "; " + e.remedy }
func (e *remedyError) Unwrap() error { return e.error }

// HasRemedy reports whether the message of err already includes [Options.Remedy].
func HasRemedy(err error) bool {
	_, ok := errors.AsType[*remedyError](err)
	return ok
}

// observe converts SQLite's corruption errors to [store.ErrCorrupt] and returns other errors
// unchanged. Unless d is nil, it records corruption and adds the remedy.
func (d *damage) observe(err error) error {
	if err == nil {
		return nil
	}
	if !errors.Is(err, store.ErrCorrupt) {
		code := sqlite.ErrCode(err)
		primary := code.ToPrimary()
		malformed := primary == sqlite.ResultCorrupt || primary == sqlite.ResultNotADB
		truncated := code == sqlite.ResultIOErrShortRead
		if !malformed && !truncated {
			return err
		}
		err = corruptf("%w", err)
	}
	if HasRemedy(err) || d == nil {
		return err
	}
	found := &remedyError{err, d.remedy}
	if d.first.CompareAndSwap(nil, found) {
		d.logger.Error("database is corrupt", "error", found)
	}
	return found
}

// err returns the first corruption, or nil.
func (d *damage) err() error {
	if found := d.first.Load(); found != nil {
		return found
	}
	return nil
}

// SQLite keeps its other files next to the target of a symbolic link, so these suffixes apply to
// the result of [fspath.Target].
const (
	walSuffix  = "-wal"
	markSuffix = ".revision"
)

// markPath returns the path of the file that holds the mark: a lower bound on the store's revision,
// written after each commit without fsync. The mark reveals data loss that SQLite does not notice.
// SQLite treats a missing database file as a new database, and the updates in a missing or corrupt
// write-ahead log as never committed.
func markPath(path string) string { return path + markSuffix }

// readMark returns the revision in the mark file, or 0 if it is unknown.
func readMark(path string) int64 {
	text, _ := os.ReadFile(markPath(path))
	revision, _ := strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64)
	return revision
}

// markedPath returns whichever of link and its target has the higher mark. There is a mark file
// beside the link if the database was moved without its other files.
func markedPath(link, target string) string {
	if readMark(link) > readMark(target) {
		return link
	}
	return target
}

// explainMove adds the likely cause to a corruption error if the higher mark is beside the link.
func explainMove(err error, link, target string) error {
	if !errors.Is(err, store.ErrCorrupt) || markedPath(link, target) == target {
		return err
	}
	return fmt.Errorf("if the database was moved, also move %s to %s and %s to %s: %w",
		link+walSuffix, target+walSuffix, markPath(link), markPath(target), err)
}

// openBeside opens or creates the file path+suffix. When root creates the file, it hands it to
// the owner of the database, who could otherwise not open the store again.
func openBeside(path, suffix string) (*os.File, error) {
	// O_EXCL does not follow links, so an existing file is never given away.
	f, err := os.OpenFile(path+suffix, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
	if errors.Is(err, os.ErrExist) {
		return os.OpenFile(path+suffix, os.O_RDWR|os.O_CREATE, 0o600)
	}
	var db unix.Stat_t
	if err == nil && os.Geteuid() == 0 && unix.Stat(path, &db) == nil {
		_ = f.Chown(int(db.Uid), int(db.Gid)) // Some file systems have no owners.
	}
	return f, err
}

// writeMark overwrites the mark in place, which needs no free space. After a failure, the previous
// mark is still a lower bound.
func writeMark(f *os.File, revision int64) {
	_, _ = f.WriteAt(fmt.Appendf(nil, "%19d\n", revision), 0)
}

// checkRevision returns an error if the store's revision is below mark, which means that committed
// updates were lost.
func checkRevision(c *conn, path string, mark int64) error {
	revision, err := lastRevision(c)
	if err == nil && revision < mark {
		return corruptf("%s ends at revision %d, but revision %d was committed (to accept the loss, delete %s)",
			filepath.Base(path), revision, mark, filepath.Base(markPath(path)))
	}
	return err
}

// requireContent returns an error if the database file is missing or empty. It must be called
// before SQLite opens the file, because that would delete the write-ahead log.
func requireContent(path string) error {
	switch info, err := os.Stat(path); {
	case errors.Is(err, os.ErrNotExist):
		return corruptf("%s is missing", filepath.Base(path))
	case err != nil:
		return err
	case info.Size() == 0:
		return corruptf("%s is empty", filepath.Base(path))
	}
	return nil
}

// existed reports whether other files show that there has been a store at path.
func existed(path string) bool {
	log, err := os.Stat(path + walSuffix)
	hasLog := err == nil && log.Size() > 0
	return hasLog || readMark(path) > 0
}

// openFiles identifies the files that the connections have open.
type openFiles struct {
	path, walPath string
	db, wal       os.FileInfo
}

func statFiles(path string) (f *openFiles, err error) {
	f = &openFiles{path: path, walPath: path + walSuffix}
	f.db, err = os.Stat(f.path)
	if err == nil {
		f.wal, err = os.Stat(f.walPath)
	}
	return f, err
}

// check returns an error if a file was deleted, emptied or replaced. SQLite would keep committing
// to it, and the next start would not find those updates.
func (f *openFiles) check(remedy string) error {
	if now, err := os.Stat(f.path); err != nil || now.Size() == 0 || !os.SameFile(f.db, now) {
		return &remedyError{corruptf("%s was deleted, emptied or replaced while in use", filepath.Base(f.path)), remedy}
	}
	if now, err := os.Stat(f.walPath); err != nil || !os.SameFile(f.wal, now) {
		return &remedyError{
			corruptf("%s was deleted or replaced while in use", filepath.Base(f.walPath)),
			"restart with SIGTERM, which saves its contents; if that fails, " + remedy,
		}
	}
	return nil
}

// Discard moves the files of a closed store aside, so that [Open] creates a new one. They become
// NAME.damaged, NAME.damaged-wal and so on, and replace any earlier copies. link is the path of the
// store, or a symbolic link to it.
func Discard(ctx context.Context, link string) error {
	path, err := fspath.Target(link)
	if err != nil {
		return err
	}
	lock, err := lockFile(ctx, path)
	if err != nil {
		return err
	}
	defer func() { _ = lock.Close() }()
	for _, f := range []struct{ path, suffix string }{
		{path, walSuffix}, {path, "-shm"}, {path, ""}, {path, markSuffix}, {link, walSuffix}, {link, markSuffix},
	} {
		if err := os.Rename(f.path+f.suffix, f.path+".damaged"+f.suffix); err != nil && !errors.Is(err, os.ErrNotExist) {
			return fmt.Errorf("move damaged store aside: %w", err)
		}
	}
	return nil
}
