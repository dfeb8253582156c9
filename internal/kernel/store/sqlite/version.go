package sqlite

import (
	"encoding/binary"
	"fmt"
	"net/url"
	"os"

	"zombiezen.com/go/sqlite"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
)

// header holds the fields of SQLite's database header that identify a store. They are 0 in a new file.
type header struct{ applicationID, version int64 }

func (h header) isStore() bool { return h.applicationID == applicationID && h.version > 0 }

func readHeader(c *conn) (h header, err error) {
	if h.version, err = c.int64("PRAGMA user_version"); err != nil {
		return header{}, fmt.Errorf("read schema version: %w", err)
	}
	if h.applicationID, err = c.int64("PRAGMA application_id"); err != nil {
		return header{}, fmt.Errorf("read application ID: %w", err)
	}
	return h, nil
}

// CheckVersion returns store.ErrVersion if the store at path has another schema version. It returns
// nil if the store is missing or unreadable, and leaves those cases to [Open].
//
// It neither creates nor changes any file. An ordinary connection does both, even a read-only one.
func CheckVersion(path string) error {
	h, err := peekHeader(path)
	if err == nil && h.isStore() {
		return sqlstore.CheckVersion(h.version)
	}
	return nil
}

// peekHeader reads the header of the database at path without recovering its write-ahead log.
func peekHeader(path string) (header, error) {
	path, err := fspath.Target(path)
	if err != nil {
		return header{}, err
	}
	if h, err := headerInDatabase(path); err == nil && h.isStore() {
		return h, nil
	}
	// The file has no usable header if its writer was killed before the first checkpoint, or during one.
	return headerInLog(path + walSuffix)
}

// headerInDatabase reads the header from the database file alone. It goes through SQLite, because
// closing a descriptor of our own would drop the locks of this process's other connections.
func headerInDatabase(path string) (header, error) {
	path, err := fspath.Abs(path)
	if err != nil {
		return header{}, err
	}
	uri := url.URL{Scheme: "file", Path: path, RawQuery: "immutable=1"}
	raw, err := sqlite.OpenConn(uri.String(), sqlite.OpenReadOnly|sqlite.OpenURI)
	if err != nil {
		return header{}, err
	}
	defer func() { _ = raw.Close() }()
	return readHeader(&conn{Conn: raw})
}

// headerInLog reads the header from the first copy of page 1 in a write-ahead log. The log is a
// header followed by frames of one page each; see https://sqlite.org/fileformat.html.
func headerInLog(path string) (header, error) {
	const (
		logHeaderSize       = 32
		frameHeaderSize     = 24 // starts with the page number
		databaseHeaderSize  = 100
		pageSizeOffset      = 8  // in the log header
		versionOffset       = 60 // in the database header
		applicationIDOffset = 68 // in the database header
	)
	field := func(b []byte, offset int) int64 { return int64(binary.BigEndian.Uint32(b[offset:])) }

	f, err := os.Open(path)
	if err != nil {
		return header{}, err
	}
	defer func() { _ = f.Close() }()
	logHeader := make([]byte, logHeaderSize)
	if _, err := f.ReadAt(logHeader, 0); err != nil {
		return header{}, fmt.Errorf("read header of %s: %w", path, err)
	}
	frameSize := frameHeaderSize + field(logHeader, pageSizeOffset)
	frame := make([]byte, frameHeaderSize+databaseHeaderSize)
	for offset := int64(logHeaderSize); ; offset += frameSize {
		if _, err := f.ReadAt(frame, offset); err != nil {
			return header{}, fmt.Errorf("find page 1 in %s: %w", path, err)
		}
		if pageNumber := field(frame, 0); pageNumber == 1 {
			page := frame[frameHeaderSize:]
			return header{applicationID: field(page, applicationIDOffset), version: field(page, versionOffset)}, nil
		}
	}
}
