package sqlstore

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
)

// errTxDone is returned when a Reader or Tx is used after its callback has returned.
var errTxDone = errors.New("transaction has already ended")

// reader implements [store.Reader] on a connection with an open transaction.
type reader struct {
	conn      Conn
	kinds     kindSet
	revision  int64
	rollbacks int64
	ended     bool
	// ctx is nil in a write transaction, which cannot be canceled.
	ctx context.Context
	// rows and vacant are nil in a view.
	rows   rowCache
	vacant vacancies
}

// rowCache holds the rows of the objects that a write transaction has read or written. An update
// usually reads its object several times, and other updates wait for each query.
type rowCache map[objectKey]objectRow

type objectRow struct {
	id   int64
	data []byte
}

// canceled returns an error if the view's caller has stopped waiting.
func (r *reader) canceled() error {
	if r.ctx == nil {
		return nil
	}
	return r.ctx.Err()
}

var _ store.Reader = (*reader)(nil)

// Revision implements [store.Reader].
func (r *reader) Revision() int64 { return r.revision }

// Rollbacks implements [store.Reader].
func (r *reader) Rollbacks() int64 { return r.rollbacks }

// Get implements [store.Reader].
func (r *reader) Get(kind, name string) (*store.Object, error) {
	rec, err := r.load(kind, name)
	if err != nil {
		return nil, err
	}
	return rec.object, nil
}

// load returns the record of an object, or ErrNotFound.
func (r *reader) load(kindName, name string) (storedRecord, error) {
	var found storedRecord
	k, err := r.kind(kindName)
	if err != nil {
		return found, err
	}
	key := objectKey{kindName, name}
	if row, cached := r.rows[key]; cached {
		found.id = row.id
		found.record, err = k.decode(bytes.Clone(row.data))
		return found, err
	}
	err = r.conn.Query(func(row Row) (err error) {
		found.id = row.Int64(0)
		found.record, err = k.decode(row.Bytes(1))
		if err == nil && r.rows != nil {
			r.rows[key] = objectRow{found.id, row.Bytes(1)}
		}
		return err
	}, "SELECT id, data FROM objects WHERE kind = ? AND name = ?", kindName, name)
	if err == nil && found.object == nil {
		err = store.ErrNotFound
	}
	if err != nil {
		return found, fmt.Errorf("%s %q: %w", kindName, name, err)
	}
	return found, nil
}

func (r *reader) kind(name string) (*kind, error) {
	if r.ended {
		return nil, errTxDone
	}
	return r.kinds.get(name)
}

// Claimed implements [store.Reader].
func (r *reader) Claimed(index, value string) (string, error) {
	if r.ended {
		return "", errTxDone
	}
	owner, found := "", false
	err := r.conn.Query(func(row Row) error {
		owner = row.Text(0)
		found = true
		return nil
	}, "SELECT owner FROM claims WHERE field = ? AND value = ?", index, value)
	if err == nil && !found {
		err = store.ErrNotFound
	}
	if err != nil {
		return "", fmt.Errorf("claim %s %q: %w", index, value, err)
	}
	return owner, nil
}

// Blob implements [store.Reader].
func (r *reader) Blob(name string) ([]byte, error) {
	if r.ended {
		return nil, errTxDone
	}
	var data []byte
	err := r.conn.Query(func(row Row) error {
		data = row.Bytes(0)
		return nil
	}, "SELECT data FROM blobs WHERE name = ?", name)
	if err == nil && data == nil {
		err = store.ErrNotFound
	}
	if err != nil {
		return nil, fmt.Errorf("blob %q: %w", name, err)
	}
	return data, nil
}

// Blobs implements [store.Reader].
func (r *reader) Blobs(prefix string) ([]store.BlobInfo, error) {
	if r.ended {
		return nil, errTxDone
	}
	var infos []store.BlobInfo
	err := r.conn.Query(func(row Row) error {
		infos = append(infos, store.BlobInfo{
			Name:      row.Text(0),
			Size:      row.Int64(1),
			CreatedAt: time.UnixMicro(row.Int64(2)).UTC(),
		})
		return nil
	}, "SELECT name, size, created FROM blobs WHERE name >= ? AND name < ? ORDER BY name", prefix, afterPrefix(prefix))
	if err != nil {
		return nil, fmt.Errorf("list blobs %q: %w", prefix, err)
	}
	return infos, nil
}

// Scan implements [store.Reader].
func (r *reader) Scan(table string, s store.Scan) ([]store.Entry, error) {
	if r.ended {
		return nil, errTxDone
	}
	sql := "SELECT id, time, key, data FROM entries WHERE table_name" + equalSQL
	args := []any{table}
	if s.Key != "" {
		sql += " AND key" + equalSQL
		args = append(args, s.Key)
	}
	if s.After > 0 {
		sql += " AND id > ?"
		args = append(args, s.After)
	}
	if s.Before > 0 {
		sql += " AND id < ?"
		args = append(args, s.Before)
	}
	sql += " ORDER BY id"
	if s.NewestFirst {
		sql += " DESC"
	}
	if s.Limit > 0 {
		sql += limitSQL
		args = append(args, s.Limit)
	}
	var entries []store.Entry
	err := r.conn.Query(func(row Row) error {
		entries = append(entries, store.Entry{
			ID:   row.Int64(0),
			Time: time.UnixMicro(row.Int64(1)).UTC(),
			Key:  row.Text(2),
			Data: row.Bytes(3),
		})
		return nil
	}, sql, args...)
	if err != nil {
		return nil, fmt.Errorf("scan table %q: %w", table, err)
	}
	return entries, nil
}
