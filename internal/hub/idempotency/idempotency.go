// Package idempotency stores the responses to mutations that carry an Idempotency-Key, so that a
// retry gets the same response and has no further effect.
package idempotency

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"time"

	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// Header carries the key.
	Header = "Idempotency-Key"
	// TTL is how long a response is stored.
	TTL = 24 * time.Hour
	// MaxKey is the longest key, in bytes.
	MaxKey = 255

	table   = "idempotency"
	purpose = "hub idempotency "
	// trimChunk is the number of rows deleted per transaction.
	trimChunk = 1000
)

// ErrReused means that the key was used for another request with the same principal, method and path.
var ErrReused = errors.New("Idempotency-Key was already used with a different request body")

// Valid reports whether key consists of 1 to 255 printable ASCII characters.
func Valid(key string) bool {
	return key != "" && len(key) <= MaxKey && !strings.ContainsFunc(key, func(r rune) bool { return r < ' ' || r > '~' })
}

// Request identifies a mutation that may be a retry.
type Request struct {
	Principal, Method, Path, Key string
	// Body must be identical in a retry.
	Body []byte
}

// scope returns the row key.
func (r *Request) scope() string {
	var parts []byte
	for _, part := range []string{r.Principal, r.Method, r.Path, r.Key} {
		parts = fmt.Appendf(parts, "%d:%s", len(part), part)
	}
	sum := sha256.Sum256(parts)
	return hex.EncodeToString(sum[:])
}

func (r *Request) digest() string {
	sum := sha256.Sum256(r.Body)
	return hex.EncodeToString(sum[:])
}

// Response is a stored HTTP response.
type Response struct {
	Status int               `json:"status"`
	Header map[string]string `json:"header"`
	Body   []byte            `json:"body"`
}

// Sealer encrypts responses, which may contain tokens.
type Sealer interface {
	Seal(plain []byte, purpose string) []byte
	Unseal(sealed []byte, purpose string) ([]byte, error)
}

// Records stores and looks up responses.
type Records struct{ Sealer Sealer }

type record struct {
	Digest string    `json:"digest"`
	Time   time.Time `json:"time"`
	Sealed []byte    `json:"sealed"`
}

// Find returns the stored response to req, or nil if there is none. It returns [ErrReused] if the
// key was used with a different body.
func (r Records) Find(view store.Reader, req *Request, now time.Time) (*Response, error) {
	scope := req.scope()
	rows, err := view.Scan(table, store.Scan{Key: scope, NewestFirst: true, Limit: 1})
	if err != nil || len(rows) == 0 {
		return nil, err
	}
	var rec record
	if err := json.Unmarshal(rows[0].Data, &rec); err != nil {
		return nil, fmt.Errorf("decode idempotency record: %w", err)
	}
	if now.Sub(rec.Time) >= TTL {
		return nil, nil
	}
	if rec.Digest != req.digest() {
		return nil, ErrReused
	}
	plain, err := r.Sealer.Unseal(rec.Sealed, purpose+scope)
	if err != nil {
		return nil, fmt.Errorf("unseal idempotency record: %w", err)
	}
	resp := &Response{}
	if err := json.Unmarshal(plain, resp); err != nil {
		return nil, fmt.Errorf("decode stored response: %w", err)
	}
	return resp, nil
}

// Save stores the response to req. tx must be the transaction of the mutation.
func (r Records) Save(tx store.Tx, req *Request, resp *Response, now time.Time) error {
	plain, err := json.Marshal(resp)
	if err != nil {
		return fmt.Errorf("encode response: %w", err)
	}
	scope := req.scope()
	data, err := json.Marshal(record{Digest: req.digest(), Time: now, Sealed: r.Sealer.Seal(plain, purpose+scope)})
	if err != nil {
		return fmt.Errorf("encode idempotency record: %w", err)
	}
	_, err = tx.Append(table, scope, data)
	return err
}

// Reseal reseals the stored responses; see [secrets.Root.Rotate]. Rows cannot be changed, so it appends
// copies in the same order and deletes the originals.
func Reseal(tx store.Tx, reseal secrets.Resealer) error {
	rows, err := tx.Scan(table, store.Scan{})
	if err != nil || len(rows) == 0 {
		return err
	}
	for _, row := range rows {
		var rec record
		if err := json.Unmarshal(row.Data, &rec); err != nil {
			return fmt.Errorf("decode idempotency record: %w", err)
		}
		if rec.Sealed, err = reseal(rec.Sealed, purpose+row.Key); err != nil {
			return err
		}
		data, err := json.Marshal(rec)
		if err != nil {
			return fmt.Errorf("encode idempotency record: %w", err)
		}
		if _, err := tx.Append(table, row.Key, data); err != nil {
			return fmt.Errorf("store idempotency record: %w", err)
		}
	}
	return tx.Trim(table, "", rows[len(rows)-1].ID+1)
}

// Trim deletes expired responses.
func Trim(ctx context.Context, s store.Store, now time.Time) error {
	for {
		below, more, err := expired(ctx, s, now)
		if err != nil || below == 0 {
			return err
		}
		if err := s.Update(ctx, func(tx store.Tx) error { return tx.Trim(table, "", below) }); err != nil || !more {
			return err
		}
	}
}

// expired scans the oldest rows and returns the ID below which all have expired, or 0 if none has.
func expired(ctx context.Context, s store.Store, now time.Time) (below int64, more bool, err error) {
	err = s.View(ctx, func(r store.Reader) error {
		below, more = 0, false
		rows, err := r.Scan(table, store.Scan{Limit: trimChunk})
		if err != nil {
			return err
		}
		for _, row := range rows {
			var rec record
			if err := json.Unmarshal(row.Data, &rec); err != nil {
				return fmt.Errorf("decode idempotency record: %w", err)
			}
			if now.Sub(rec.Time) < TTL {
				return nil
			}
			below = row.ID + 1
		}
		more = len(rows) == trimChunk
		return nil
	})
	return below, more, err
}
