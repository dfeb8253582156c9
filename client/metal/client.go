// Package metal is a client for the VM host API that metald serves.
//
// A mutation returns once the host has stored the desired state. To wait for its outcome, poll
// [Client.GetVM] until the observed generation equals the desired one or an error is observed.
package metal

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"

	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
)

// Client calls one host. It is safe for concurrent use.
//
// Methods return an [*Error] if the host rejects a request. They do not retry, and have no timeout
// other than their context. All except RestartVM, CreateSnapshot and OpenConsole are idempotent.
type Client struct {
	server string
	http   *http.Client
}

// New returns a client for the host at server, such as "https://192.0.2.11:9000". The TLS
// configuration of httpClient must trust the regional CA and present the Atlas client certificate.
func New(server string, httpClient *http.Client) *Client {
	return &Client{server: strings.TrimRight(server, "/"), http: httpClient}
}

// Error is an error response. If the body is not an API error, Code is empty and Message holds the
// body's text.
type Error struct {
	StatusCode int
	metalv1.FailureDetail
}

func (e *Error) Error() string { return fmt.Sprintf("%s (HTTP %d)", e.Message, e.StatusCode) }

// ErrorCode returns the API error code of err, such as [metalv1.CodeNotFound], or "" if it has none.
func ErrorCode(err error) string {
	var e *Error
	if errors.As(err, &e) {
		return e.Code
	}
	return ""
}

func responseError(resp *http.Response) error {
	body, _ := io.ReadAll(io.LimitReader(resp.Body, 1<<20)) // the status is useful even without a body
	var failure metalv1.Failure
	var fromServer meta.Failure // see Region
	if json.Unmarshal(body, &fromServer) == nil && fromServer.Reason != "" {
		failure.Error.Code, failure.Error.Message = fromServer.Reason, fromServer.Message
		if fromServer.Details != nil {
			for _, c := range fromServer.Details.Causes {
				if !strings.Contains(fromServer.Message, c.Message) {
					failure.Error.Message += "; " + c.Field + ": " + c.Message
				}
			}
		}
	} else if json.Unmarshal(body, &failure) != nil || failure.Error.Code == "" {
		failure.Error.Message = cmp.Or(strings.TrimSpace(string(body)), http.StatusText(resp.StatusCode))
	}
	return &Error{StatusCode: resp.StatusCode, FailureDetail: failure.Error}
}

// do sends in as JSON and decodes the response into out. Either may be nil.
func (c *Client) do(ctx context.Context, method, path string, in, out any) (status int, err error) {
	var body []byte
	if in != nil {
		if body, err = json.Marshal(in); err != nil {
			return 0, err
		}
	}
	req, err := http.NewRequestWithContext(ctx, method, c.server+path, bytes.NewReader(body))
	if err != nil {
		return 0, err
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := c.http.Do(req)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	if resp.StatusCode >= http.StatusMultipleChoices {
		return 0, responseError(resp)
	}
	if out != nil {
		if err := json.NewDecoder(resp.Body).Decode(out); err != nil {
			return 0, fmt.Errorf("decode response to %s %s: %w", method, path, err)
		}
	}
	return resp.StatusCode, nil
}

func call[T any](ctx context.Context, c *Client, method, path string, in any) (out *T, err error) {
	_, err = c.do(ctx, method, path, in, &out)
	return out, err
}

// nonNil returns a copy of list that never encodes as null, which the API rejects in required fields.
func nonNil[E any](list []E) []E { return append([]E{}, list...) }

// Health returns nil if the host is serving requests.
func (c *Client) Health(ctx context.Context) error {
	_, err := call[metalv1.Health](ctx, c, http.MethodGet, "/health", nil)
	return err
}

// Report returns the host's status, like [Client.Sync], without changing its configuration.
func (c *Client) Report(ctx context.Context) (*metalv1.HostReport, error) {
	return call[metalv1.HostReport](ctx, c, http.MethodGet, "/v1/host", nil)
}

// Sync replaces the host's mesh peers, prefetched images and trusted keys, and returns its status.
// A nil or empty list removes all entries.
func (c *Client) Sync(ctx context.Context, s metalv1.Sync) (*metalv1.HostReport, error) {
	s.WireGuardPeers, s.Images, s.TrustedKeys = nonNil(s.WireGuardPeers), nonNil(s.Images), nonNil(s.TrustedKeys)
	for i, peer := range s.WireGuardPeers {
		s.WireGuardPeers[i].AllowedPrefixes = nonNil(peer.AllowedPrefixes)
	}
	return call[metalv1.HostReport](ctx, c, http.MethodPost, "/v1/sync", s)
}
