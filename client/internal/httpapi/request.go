package httpapi

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"time"
)

// Request describes a call of an API.
type Request struct {
	Method string
	// Path must already be escaped. It is appended to the base URL. It may end in a query if Query is
	// empty.
	Path  string
	Query Params
	// Header adds to the default headers, or replaces them.
	Header http.Header
	// Body is sent as JSON unless it is nil.
	Body any
	// Stream, if set, is sent instead of Body. Size is its length, or -1 if that is unknown.
	Stream io.Reader
	Size   int64
	// Wait extends the timeout of a request that is expected to be slow, such as a long poll.
	Wait time.Duration
}

// String returns the method and path, for error messages.
func (r Request) String() string { return r.Method + " " + r.Path }

// DecodeResponse decodes the JSON body of a response to r into out. It does nothing if out is nil.
func (r Request) DecodeResponse(body []byte, out any) error {
	if out == nil {
		return nil
	}
	if err := json.Unmarshal(body, out); err != nil {
		return fmt.Errorf("%s: decode response: %w", r, err)
	}
	return nil
}

// Params holds query parameters. Empty values are not sent.
type Params map[string]string

func (p Params) encode() string {
	query := url.Values{}
	for name, value := range p {
		if value != "" {
			query.Set(name, value)
		}
	}
	return query.Encode()
}

func (c *Client) newRequest(ctx context.Context, r Request) (req *http.Request, err error) {
	var body []byte
	if r.Body != nil {
		body, err = json.Marshal(r.Body)
		if err != nil {
			return nil, fmt.Errorf("%s: encode request: %w", r, err)
		}
	}
	req, err = http.NewRequestWithContext(ctx, r.Method, c.Server+r.Path, bytes.NewReader(body))
	if err != nil {
		return nil, fmt.Errorf("%s: %w", r, err)
	}
	if len(r.Query) > 0 {
		req.URL.RawQuery = r.Query.encode()
	}
	if r.Stream != nil {
		req.Body = io.NopCloser(r.Stream)
		req.ContentLength = r.Size
		req.GetBody = nil // a stream cannot be sent twice
	}
	req.Header.Set("Accept", "application/json")
	if r.Body != nil {
		req.Header.Set("Content-Type", "application/json")
	}
	if c.UserAgent != "" {
		req.Header.Set("User-Agent", c.UserAgent)
	}
	if c.Token != "" {
		req.Header.Set("Authorization", "Bearer "+c.Token)
	}
	maps.Copy(req.Header, r.Header)
	return req, nil
}
