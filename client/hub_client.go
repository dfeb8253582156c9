package client

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"net/http"
	"strconv"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
)

// Hub is the client for nodes, streams, operations and config versions.
//
// A successful mutation is durable but not yet applied. Follow [Hub.Operation] or the stream's
// convergence for the outcome.
type Hub struct{ c *Client }

// Hub returns the client for the Hub API.
func (c *Client) Hub() Hub { return Hub{c} }

// MutationOptions are the optional headers of a mutation.
type MutationOptions struct {
	// IfGeneration, if set, is the generation that the stream must have; 0 requires a new stream.
	// Use [IsGenerationConflict] to detect a mismatch.
	IfGeneration *int64
	// IdempotencyKey lets the server deduplicate retries. By default each call uses a random key,
	// which covers the client's automatic retries.
	IdempotencyKey string
	// CorrelationID is recorded in the operation and the logs. By default the server generates one.
	CorrelationID string
}

// Headers of the Hub API.
const (
	headerIdempotency = "Idempotency-Key"
	headerCorrelation = "X-Correlation-ID"
)

func (o MutationOptions) header() http.Header {
	h := http.Header{headerIdempotency: {cmp.Or(o.IdempotencyKey, rand.Text())}}
	if o.CorrelationID != "" {
		h.Set(headerCorrelation, o.CorrelationID)
	}
	if o.IfGeneration != nil {
		h.Set("If-Match", hubv1.ETag(*o.IfGeneration))
	}
	return h
}

func mutate[R any](ctx context.Context, h Hub, method, path string, body any, o MutationOptions) (*R, error) {
	return call[R](ctx, h.c, request{Method: method, Path: path, Body: body, Header: o.header()})
}

// hubPageSize is the server's maximum page size.
const hubPageSize = 100

// pages lists up to limit items, or all if limit is 0. If the total changes between pages, items
// may have been skipped, so it starts over. It makes at most maxAttempts passes.
func pages[R any](ctx context.Context, h Hub, path string, q params, limit int, key func(R) string) ([]R, error) {
	for n := 1; ; n++ {
		items, stable, err := readPages(ctx, h, path, q, limit, key)
		if err != nil || stable || n == maxAttempts {
			return items, err
		}
	}
}

// readPages makes one pass over the pages, dropping items whose key it has already seen. stable is
// true if it reached the limit, or if the first and last pages reported the same total. It sets the
// paging parameters in q.
func readPages[R any](ctx context.Context, h Hub, path string, q params, limit int, key func(R) string) (all []R, stable bool, err error) {
	size := hubPageSize
	if limit > 0 {
		size = min(size, limit)
	}
	q["page_size"] = strconv.Itoa(size)
	seen := map[string]bool{}
	total := 0
	for n := 1; ; n++ {
		q["page"] = strconv.Itoa(n)
		page, err := fetch[meta.Page[R]](ctx, h.c, path, q)
		if err != nil {
			return nil, false, err
		}
		if n == 1 {
			total = page.Total
		}
		for _, item := range page.Items {
			if k := key(item); !seen[k] {
				seen[k] = true
				all = append(all, item)
			}
		}
		if limit > 0 && len(all) >= limit {
			return all[:limit], true, nil
		}
		if len(page.Items) == 0 || n*size >= page.Total {
			return all, page.Total == total, nil
		}
	}
}

// IsGenerationConflict reports whether err is a failed [MutationOptions.IfGeneration] check.
func IsGenerationConflict(err error) bool { return hasReason(err, hubv1.CodeGenerationConflict) }

// IsNodeUnavailable reports whether err means that the node is not connected.
func IsNodeUnavailable(err error) bool { return hasReason(err, hubv1.CodeNodeUnavailable) }

// Lints returns the configuration errors that err carries, if any.
func Lints(err error) []hubv1.Lint {
	var e *Error
	if !errors.As(err, &e) {
		return nil
	}
	return e.lints
}
