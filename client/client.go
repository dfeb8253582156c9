// Package client is the Go client of the Freehold operator API. Its request and response types are
// defined in the packages under freehold.dev/freehold/api.
package client

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"net/url"
	"time"

	"freehold.dev/freehold/client/internal/dial"
	"freehold.dev/freehold/client/internal/httpapi"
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
	// OnKeyRotation, if set, is called when the server presents a new key that the pinned one has
	// endorsed. The client then trusts only the new key; store its fingerprint for later clients.
	OnKeyRotation func(fingerprint string)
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
	http httpapi.Client
}

const maxErrorBytes = 16 << 20

// New returns a client. It does not contact the server.
func New(cfg Config) (*Client, error) {
	base, err := ParseServer(cfg.Server)
	if err != nil {
		return nil, err
	}
	if cfg.HTTPClient == nil {
		transport, err := dial.Transport(cfg.CAFile, cfg.Fingerprint, cfg.OnKeyRotation)
		if err != nil {
			return nil, err
		}
		transport.MaxIdleConnsPerHost = 16
		cfg.HTTPClient = &http.Client{Transport: transport}
	}
	return &Client{base: base, http: httpapi.Client{
		Server:        base.String(),
		HTTP:          cfg.HTTPClient,
		UserAgent:     cmp.Or(cfg.UserAgent, "freehold-client"),
		Token:         cfg.Token,
		Timeout:       cmp.Or(cfg.Timeout, 30*time.Second),
		MaxErrorBytes: maxErrorBytes,
		DecodeError:   func(resp *httpapi.ErrorResponse) error { return decodeError(resp, base.Host) },
		Warn:          cfg.Warn,
	}}, nil
}

// Server returns the server's base URL.
func (c *Client) Server() string { return c.base.String() }

// WithToken returns a copy of the client that uses token.
func (c *Client) WithToken(token string) *Client {
	other := *c
	other.http.Token = token
	return &other
}

// ParseServer validates a server's base URL. The scheme defaults to https, or to http for a
// loopback address.
func ParseServer(server string) (*url.URL, error) { return dial.ParseServer(server) }

// IsLoopback reports whether host is "localhost" or a loopback address.
func IsLoopback(host string) bool { return dial.IsLoopback(host) }

type (
	request = httpapi.Request
	params  = httpapi.Params
)

// positive formats n as a query parameter. It returns "", which omits the parameter, unless n is
// greater than zero.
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
	return call[R](ctx, c, request{Method: http.MethodGet, Path: path, Query: q})
}

func fetchItems[R any](ctx context.Context, c *Client, path string, q params) ([]R, error) {
	var list struct{ Items []R }
	err := c.do(ctx, request{Method: http.MethodGet, Path: path, Query: q}, &list)
	return list.Items, err
}

// do sends r, with retries. If the response has a body and out is not nil, it decodes the body into out.
func (c *Client) do(ctx context.Context, r request, out any) error {
	body, err := c.readWithRetries(ctx, r)
	if err != nil || len(body) == 0 {
		return err
	}
	return r.DecodeResponse(body, out)
}
