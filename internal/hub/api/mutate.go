package api

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/danielgtaylor/huma/v2"

	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/idempotency"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// MutationHeaders are accepted by every mutation.
type MutationHeaders struct {
	IdempotencyKey string `header:"Idempotency-Key" doc:"1 to 255 printable characters. Repeating a request with the same key within 24 hours returns the original response and has no further effect."`
	CorrelationID  string `header:"X-Correlation-ID" doc:"1 to 128 letters, digits, dots, underscores and hyphens. Recorded in the operation, the audit log and the server log. Invalid values are replaced."`
}

// ConditionalHeaders are accepted by mutations that create a generation.
type ConditionalHeaders struct {
	MutationHeaders
	IfMatch     string `header:"If-Match" doc:"Required current generation, quoted, such as \"generation-3\". Use \"generation-0\" to require a new stream."`
	IfNoneMatch string `header:"If-None-Match" doc:"Set to * to require a new stream."`
}

// mutation is the per-request state of a write.
type mutation struct {
	*service
	caller Caller
	// retry is nil without an Idempotency-Key.
	retry *idempotency.Request
	now   time.Time
}

// change is the result of a mutation.
type change[R any] struct {
	body           R
	location, etag string
	// status, if set, overrides the route's default status.
	status int
	// Audit entry fields.
	kind, name, uid string
	detail          any
}

// response is a mutation response that can be stored and replayed.
type response[R any] struct {
	Status   int
	Location string `header:"Location" doc:"URL of the created resource or operation."`
	ETag     string `header:"ETag" doc:"The new generation."`
	Replayed string `header:"Idempotency-Replayed" doc:"Set to true if this is the stored response to an earlier request with the same Idempotency-Key."`
	Body     encoded[R]
}

// encoded is an R in JSON form, so that a replay is byte-identical.
type encoded[R any] struct{ raw json.RawMessage }

// MarshalJSON implements [json.Marshaler].
func (e encoded[R]) MarshalJSON() ([]byte, error) { return e.raw, nil }

// Schema implements [huma.SchemaProvider].
func (encoded[R]) Schema(r huma.Registry) *huma.Schema {
	return r.Schema(reflect.TypeFor[R](), true, "")
}

// begin applies the rate limit and parses the idempotency key. body is the decoded request body,
// which a retry must match.
func (s *service) begin(ctx context.Context, body any) (*mutation, error) {
	m := &mutation{service: s, caller: s.Caller(ctx), now: s.Now().UTC()}
	if wait := s.limiter.Take(m.caller.User); wait > 0 {
		return nil, rest.TooMany(wait, "mutation rate limit exceeded for user %q; try again later", m.caller.User)
	}
	r := rest.Request(ctx)
	keys, ok := r.Header[idempotency.Header]
	if !ok {
		return m, nil
	}
	if len(keys) != 1 || !idempotency.Valid(keys[0]) {
		return nil, rest.Invalid(rest.Cause{Field: idempotency.Header, Message: "must be one key of 1 to 255 printable characters"})
	}
	data, err := json.Marshal(struct {
		Body  any
		Query string
	}{body, r.URL.RawQuery})
	if err != nil {
		return nil, fmt.Errorf("encode request for its idempotency record: %w", err)
	}
	m.retry = &idempotency.Request{Principal: m.caller.User, Method: r.Method, Path: r.URL.Path, Key: keys[0], Body: data}
	return m, nil
}

// commit calls the function do, and stores the audit entry and the idempotency record in the same
// transaction. For a retry it returns the stored response instead. status is the route's default status.
func commit[R any](ctx context.Context, m *mutation, status int, do func(store.Tx) (*change[R], error)) (*response[R], error) {
	var out *response[R]
	err := m.Store.Update(ctx, func(tx store.Tx) error {
		if m.retry != nil {
			stored, err := m.records.Find(tx, m.retry, m.now)
			if err != nil {
				return err
			}
			if stored != nil {
				out = replay[R](stored)
				return nil
			}
		}
		c, err := do(tx)
		if err != nil {
			return err
		}
		if out, err = newResponse(c, status); err != nil {
			return err
		}
		if err := appendAudit(ctx, tx, m, c); err != nil {
			return err
		}
		if m.retry == nil {
			return nil
		}
		return m.records.Save(tx, m.retry, toStored(out), m.now)
	})
	return out, err
}

func newResponse[R any](c *change[R], status int) (*response[R], error) {
	raw, err := rest.EncodeEvent(c.body)
	if err != nil {
		return nil, fmt.Errorf("encode response: %w", err)
	}
	return &response[R]{Status: cmp.Or(c.status, status), Location: c.location, ETag: c.etag, Body: encoded[R]{raw}}, nil
}

func appendAudit[R any](ctx context.Context, tx store.Tx, m *mutation, c *change[R]) error {
	e, err := audit.NewEntry(ctx, m.caller.User).WithDetail(c.detail)
	if err != nil {
		return err
	}
	e.Time = m.now
	e.Action = rest.OperationID(ctx)
	e.Kind = c.kind
	e.Name = c.name
	e.UID = c.uid
	return audit.Append(tx, e)
}

func toStored[R any](a *response[R]) *idempotency.Response {
	stored := &idempotency.Response{Status: a.Status, Header: map[string]string{}, Body: a.Body.raw}
	for name, value := range map[string]string{"Location": a.Location, "ETag": a.ETag} {
		if value != "" {
			stored.Header[name] = value
		}
	}
	return stored
}

func replay[R any](stored *idempotency.Response) *response[R] {
	return &response[R]{
		Status: stored.Status, Location: stored.Header["Location"], ETag: stored.Header["ETag"], Replayed: "true",
		Body: encoded[R]{stored.Body},
	}
}

// precondition parses If-Match and If-None-Match, and reports whether either is present.
func precondition(ctx context.Context) (match hub.Match, conditional bool, err error) {
	h := rest.Request(ctx).Header
	ifMatch, ifNoneMatch := h["If-Match"], h["If-None-Match"]
	values := slices.Concat(ifMatch, ifNoneMatch)
	for _, value := range values {
		if strings.TrimSpace(value) == "" {
			return match, true, hub.ErrBadMatch
		}
	}
	match, err = hub.ParseMatch(strings.Join(ifMatch, ","), strings.Join(ifNoneMatch, ","))
	return match, len(values) > 0, err
}
