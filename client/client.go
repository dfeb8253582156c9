// Package client is the Go client of the Freehold operator API. Its request and response types are
// defined in the packages under freehold.dev/freehold/api.
package client

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/cenkalti/backoff/v5"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/client/internal/dial"
)

// Config configures a [Client]. Only Server is required.
type Config struct {
	// Server is the base URL of the operator API, such as "https://cloud.example.com:8080".
	Server string
	// Token is the bearer token: a session token or an API token.
	Token string
	// CAFile is a PEM bundle that replaces the system CAs.
	CAFile string
	// Fingerprint pins the server's key and disables CA verification. It is the hexadecimal SHA-256
	// of the DER public key or certificate; "sha256:" and colons are optional.
	Fingerprint string
	// UserAgent defaults to "freehold-client".
	UserAgent string
	// Timeout limits each attempt of a non-streaming request. It defaults to 30 seconds.
	Timeout time.Duration
	// HTTPClient replaces the client that CAFile and Fingerprint configure.
	HTTPClient *http.Client
	// Warn, if set, is called with the text of each Warning header.
	Warn func(text string)
}

// Client is a client of one server. It is safe for concurrent use.
//
// Methods return an [*Error] if the server rejects a request and a [*ConnectError] if it does not
// respond. Reads, and writes with an idempotency key, are retried after transient failures.
type Client struct {
	base *url.URL
	http *http.Client
	cfg  Config
}

const maxAttempts = 4

// New returns a client. It does not contact the server.
func New(cfg Config) (*Client, error) {
	base, err := ParseServer(cfg.Server)
	if err != nil {
		return nil, err
	}
	cfg.UserAgent = cmp.Or(cfg.UserAgent, "freehold-client")
	cfg.Timeout = cmp.Or(cfg.Timeout, 30*time.Second)
	c := &Client{base: base, http: cfg.HTTPClient, cfg: cfg}
	if c.http == nil {
		transport, err := dial.Transport(cfg.CAFile, cfg.Fingerprint)
		if err != nil {
			return nil, err
		}
		transport.MaxIdleConnsPerHost = 16
		c.http = &http.Client{Transport: transport}
	}
	return c, nil
}

// Server returns the server's base URL.
func (c *Client) Server() string { return c.base.String() }

// WithToken returns a copy of the client that uses token.
func (c *Client) WithToken(token string) *Client {
	other := *c
	other.cfg.Token = token
	return &other
}

// ParseServer validates a server's base URL. The scheme defaults to https, or to http for a
// loopback address.
func ParseServer(server string) (*url.URL, error) { return dial.ParseServer(server) }

// IsLoopback reports whether host is "localhost" or a loopback address.
func IsLoopback(host string) bool { return dial.IsLoopback(host) }

type request struct {
	method string
	path   string // "/api/v1/tenants/prod", escaped
	query  params
	body   any // sent as JSON unless nil
	header http.Header
	wait   time.Duration // extends the timeout of a request that is expected to be slow

	stream io.Reader // sent instead of body, with the length size
	size   int64
}

// params holds query parameters. Empty values are not sent.
type params map[string]string

// positive formats n as a parameter that is sent only if n is greater than zero.
func positive[N ~int | ~int64](n N) string {
	if n <= 0 {
		return ""
	}
	return fmt.Sprint(n)
}

// call sends r and returns the decoded response.
func call[R any](ctx context.Context, c *Client, r request) (*R, error) {
	out := new(R)
	if err := c.do(ctx, r, out); err != nil {
		return nil, err
	}
	return out, nil
}

func fetch[R any](ctx context.Context, c *Client, path string, q params) (*R, error) {
	return call[R](ctx, c, request{method: http.MethodGet, path: path, query: q})
}

func fetchItems[R any](ctx context.Context, c *Client, path string, q params) ([]R, error) {
	var list struct{ Items []R }
	err := c.do(ctx, request{method: http.MethodGet, path: path, query: q}, &list)
	return list.Items, err
}

func (r *request) idempotent() bool {
	return r.method == http.MethodGet || r.header.Get(headerIdempotency) != ""
}

// do sends r, with retries, and decodes the JSON response into out unless it is nil.
func (c *Client) do(ctx context.Context, r request, out any) error {
	data, err := c.raw(ctx, r)
	if err != nil || out == nil || len(data) == 0 {
		return err
	}
	if err := json.Unmarshal(data, out); err != nil {
		return fmt.Errorf("%s %s: decode response: %w", r.method, r.path, err)
	}
	return nil
}

// raw is like do but returns the response body.
func (c *Client) raw(ctx context.Context, r request) ([]byte, error) {
	for n, delays := 1, newBackOff(); ; n++ {
		data, err := c.attempt(ctx, r)
		if err == nil || !r.idempotent() || n == maxAttempts || !transient(err) {
			return data, err
		}
		if sleep(ctx, retryDelay(delays, err)) != nil {
			return nil, err
		}
	}
}

func (c *Client) attempt(ctx context.Context, r request) ([]byte, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, c.cfg.Timeout+r.wait, &ConnectError{Server: c.Server(), Err: context.DeadlineExceeded})
	defer cancel()
	body, err := c.open(ctx, r)
	if err != nil {
		return nil, err
	}
	defer func() { _ = body.Close() }()
	data, err := io.ReadAll(body)
	if err != nil {
		return nil, c.sendError(ctx, err)
	}
	return data, nil
}

func (c *Client) sendError(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	if u, ok := errors.AsType[*url.Error](err); ok {
		err = u.Err
	}
	return &ConnectError{Server: c.Server(), Err: err}
}

// open sends r once, without a timeout, and returns the body of a successful response.
func (c *Client) open(ctx context.Context, r request) (io.ReadCloser, error) {
	req, err := c.newRequest(ctx, r)
	if err != nil {
		return nil, err
	}
	resp, err := c.http.Do(req)
	if err != nil {
		return nil, c.sendError(ctx, err)
	}
	if c.cfg.Warn != nil {
		for _, w := range resp.Header.Values("Warning") {
			c.cfg.Warn(warningText(w))
		}
	}
	if resp.StatusCode >= 300 {
		defer func() { _ = resp.Body.Close() }()
		data, _ := io.ReadAll(io.LimitReader(resp.Body, 16<<20))
		return nil, decodeError(r, resp, data)
	}
	return resp.Body, nil
}

func (c *Client) newRequest(ctx context.Context, r request) (*http.Request, error) {
	var body bytes.Buffer
	if r.body != nil {
		if err := json.NewEncoder(&body).Encode(r.body); err != nil {
			return nil, fmt.Errorf("encode request: %w", err)
		}
	}
	req, err := http.NewRequestWithContext(ctx, r.method, c.Server()+r.path, &body)
	if err != nil {
		return nil, err
	}
	if r.stream != nil {
		req.Body, req.GetBody, req.ContentLength = io.NopCloser(r.stream), nil, r.size
	}
	query := url.Values{}
	for name, value := range r.query {
		if value != "" {
			query.Set(name, value)
		}
	}
	req.URL.RawQuery = query.Encode()
	req.Header.Set("Accept", "application/json")
	req.Header.Set("User-Agent", c.cfg.UserAgent)
	if r.body != nil {
		req.Header.Set("Content-Type", "application/json")
	}
	if c.cfg.Token != "" {
		req.Header.Set("Authorization", "Bearer "+c.cfg.Token)
	}
	maps.Copy(req.Header, r.header)
	return req, nil
}

// warningText extracts the text from a Warning header of the form 299 - "text".
func warningText(header string) string {
	if _, quoted, ok := strings.Cut(header, `"`); ok {
		if text, err := strconv.Unquote(`"` + quoted); err == nil {
			return text
		}
	}
	return header
}

// transient reports whether an immediate retry may succeed.
func transient(err error) bool {
	var e *Error
	if errors.As(err, &e) {
		if e.Reason == hubv1.CodeNodeUnavailable {
			return false // The node may be offline for a long time.
		}
		return e.Code == http.StatusTooManyRequests && e.RetryAfter <= 5*time.Second ||
			e.Code == http.StatusBadGateway || e.Code == http.StatusServiceUnavailable || e.Code == http.StatusGatewayTimeout
	}
	var connect *ConnectError
	if !errors.As(err, &connect) || errors.Is(err, syscall.ECONNREFUSED) || connect.Untrusted() {
		return false
	}
	var dns *net.DNSError
	return !(errors.As(err, &dns) && dns.IsNotFound)
}

func newBackOff() backoff.BackOff {
	return &backoff.ExponentialBackOff{
		InitialInterval: 75 * time.Millisecond, MaxInterval: 1500 * time.Millisecond, Multiplier: 2, RandomizationFactor: 0.33,
	}
}

// retryDelay returns the delay that the server asked for, or else the next of delays.
func retryDelay(delays backoff.BackOff, err error) time.Duration {
	if e, ok := errors.AsType[*Error](err); ok && e.RetryAfter > 0 {
		return e.RetryAfter
	}
	return delays.NextBackOff()
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-time.After(d):
		return nil
	}
}
