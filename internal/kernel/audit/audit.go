// Package audit records who requested each change, from where, and with what outcome.
//
// An accepted change is recorded in the transaction that makes it. A rejected request is recorded
// asynchronously, on a best-effort basis, by a [Recorder].
package audit

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"time"

	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// table is the append-only table of entries. Its key is the principal.
const table = "audit"

// anonymous is the key of entries without a principal.
const anonymous = "-"

// Outcome is the result of a request.
type Outcome string

// The outcomes.
const (
	Accepted Outcome = "accepted"
	Rejected Outcome = "rejected"
)

// Entry is the audit record of a mutating request.
type Entry struct {
	// ID is assigned by the store in increasing order.
	ID   int64     `json:"-"`
	Time time.Time `json:"time"`
	// Principal is the user name, or empty for an unauthenticated caller.
	Principal     string `json:"principal"`
	CorrelationID string `json:"correlationId,omitempty"`
	// Action is usually an operation ID, such as "restart-stream".
	Action string `json:"action"`
	// Kind, Name and UID identify the target, such as "stream" and "node-a/orders".
	Kind string `json:"kind"`
	Name string `json:"name"`
	UID  string `json:"uid,omitempty"`
	// Address is the client's IP address.
	Address string  `json:"address,omitempty"`
	Outcome Outcome `json:"outcome"`
	// Code is the reason for a rejection.
	Code string `json:"code,omitempty"`
	// Detail must not contain secrets.
	Detail json.RawMessage `json:"detail,omitempty"`
}

// Resource returns the target as a path, such as "stream/node-a/orders".
func (e *Entry) Resource() string {
	if e.Name == "" {
		return e.Kind
	}
	return e.Kind + "/" + e.Name
}

// NewEntry returns an accepted entry for the request in ctx, and marks the request as audited so
// that [Requests] does not add another.
func NewEntry(ctx context.Context, principal string) Entry {
	rest.MarkAudited(ctx)
	e := Entry{Principal: principal, CorrelationID: rest.RequestID(ctx), Outcome: Accepted}
	if r := rest.Request(ctx); r != nil {
		e.Address = Address(r)
	}
	return e
}

// Address returns the IP address of the client of r, or "" if it has none.
func Address(r *http.Request) string {
	if addr := rest.ClientAddr(r); addr.IsValid() {
		return addr.String()
	}
	return ""
}

// WithDetail returns e with v encoded as its Detail. A nil v leaves e unchanged.
func (e Entry) WithDetail(v any) (Entry, error) {
	if v == nil {
		return e, nil
	}
	data, err := json.Marshal(v)
	if err != nil {
		return e, fmt.Errorf("encode the detail of an audit entry: %w", err)
	}
	e.Detail = data
	return e, nil
}

// Append records e in tx, which should be the transaction that makes the change.
func Append(tx store.Tx, e Entry) error {
	data, err := json.Marshal(e)
	if err != nil {
		return fmt.Errorf("encode an audit entry: %w", err)
	}
	key := e.Principal
	if key == "" {
		key = anonymous
	}
	_, err = tx.Append(table, key, data)
	return err
}

func decode(row store.Entry) (Entry, error) {
	e := Entry{ID: row.ID}
	if err := json.Unmarshal(row.Data, &e); err != nil {
		return e, fmt.Errorf("decode audit entry %d: %w", row.ID, err)
	}
	return e, nil
}

// Filter selects entries. All fields are optional.
type Filter struct {
	Principal     string
	Action        string
	CorrelationID string
	Outcome       Outcome
	// Resource is a path prefix: "stream", "stream/node-a" or "stream/node-a/orders".
	Resource string
	// Since is inclusive and Until is exclusive.
	Since, Until time.Time
}

func (f *Filter) matches(e *Entry) bool {
	switch {
	case f.Principal != "" && e.Principal != f.Principal,
		f.Action != "" && e.Action != f.Action,
		f.CorrelationID != "" && e.CorrelationID != f.CorrelationID,
		f.Outcome != "" && e.Outcome != f.Outcome,
		!f.Since.IsZero() && e.Time.Before(f.Since),
		!f.Until.IsZero() && !e.Time.Before(f.Until):
		return false
	}
	if f.Resource == "" {
		return true
	}
	rest, ok := strings.CutPrefix(e.Resource(), f.Resource)
	return ok && (rest == "" || rest[0] == '/')
}
