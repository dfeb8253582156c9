// Package apitest tests HTTP APIs at the level of status codes, headers and JSON text.
//
// A [Client] sends requests to a server or directly to a handler, and its [Response] has chainable
// assertions:
//
//	name := c.Do("POST", "/api/v1/tenants", body).Want(201).Text("metadata.name")
//
// A [Server] serves the routes under test with real authentication. A test that needs all of the
// Freehold server uses package servertest instead.
package apitest

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/wait"
)

// MergePatch is the content type of a JSON merge patch.
const MergePatch = "application/merge-patch+json"

// Client sends requests on behalf of a test.
//
// In its methods, body is nil, a string, []byte or [io.Reader] to send as is, or a value to encode as
// JSON. header lists names and values in turn, and overrides the default Content-Type and
// Authorization.
type Client struct {
	T testing.TB
	// URL is prepended to each path.
	URL string
	// Token is the bearer token. If it is empty, requests are anonymous.
	Token string
	// HTTP defaults to [http.DefaultClient].
	HTTP *http.Client
	// Handler, if set, is called in place of HTTP. It needs no network, so it works in virtual time,
	// but it cannot stream a response.
	Handler http.Handler
}

// Do sends a request and reads the response. It ends the test if there is no response.
func (c Client) Do(method, path string, body any, header ...string) *Response {
	c.T.Helper()
	resp, err := c.Try(method, path, body, header...)
	if err != nil {
		c.T.Fatal(err)
	}
	return resp
}

// Try is like [Client.Do], but returns an error if there is no response within [wait.Timeout].
func (c Client) Try(method, path string, body any, header ...string) (*Response, error) {
	// Cleanup functions also send requests, after the test's context has been canceled.
	ctx, cancel := context.WithTimeout(context.Background(), wait.Timeout)
	defer cancel()
	resp, err := c.TryOpen(ctx, method, path, body, header...)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	if err != nil {
		return nil, fmt.Errorf("read the response to %s %s: %w", method, path, err)
	}
	return &Response{T: c.T, Request: method + " " + path, Status: resp.StatusCode, Header: resp.Header, Body: data}, nil
}

// Open sends a request and returns the response without reading it. The body is closed when the
// test ends, at the latest.
func (c Client) Open(ctx context.Context, method, path string, body any, header ...string) *http.Response {
	c.T.Helper()
	resp, err := c.TryOpen(ctx, method, path, body, header...)
	if err != nil {
		c.T.Fatal(err)
	}
	c.T.Cleanup(func() { _ = resp.Body.Close() })
	return resp
}

// TryOpen is like [Client.Open], but returns an error if there is no response. The caller must
// close the body.
func (c Client) TryOpen(ctx context.Context, method, path string, body any, header ...string) (*http.Response, error) {
	content, err := encode(body)
	if err != nil {
		return nil, fmt.Errorf("encode the body of %s %s: %w", method, path, err)
	}
	if c.Handler != nil {
		req := httptest.NewRequestWithContext(ctx, method, c.URL+path, content)
		c.setHeader(req, header)
		recorder := httptest.NewRecorder()
		c.Handler.ServeHTTP(recorder, req)
		return recorder.Result(), nil
	}
	req, err := http.NewRequestWithContext(ctx, method, c.URL+path, content)
	if err != nil {
		return nil, err
	}
	c.setHeader(req, header)
	return cmp.Or(c.HTTP, http.DefaultClient).Do(req)
}

// Login returns the token of a new session. It retries, because the first requests to a server
// that has just started can time out while the disk is busy.
func (c Client) Login(user, password string) string {
	c.T.Helper()
	c.Token = ""
	var resp *Response
	wait.NoError(c.T, user+" logs in", func() (err error) {
		resp, err = c.Try(http.MethodPost, "/api/v1/auth/login", Object{"username": user, "password": password})
		if err == nil && resp.Status != http.StatusOK {
			return fmt.Errorf("status %d: %s", resp.Status, resp.Body)
		}
		return err
	})
	return resp.Text("token")
}

func (c Client) setHeader(req *http.Request, pairs []string) {
	if req.ContentLength > 0 {
		req.Header.Set("Content-Type", "application/json")
	}
	if c.Token != "" {
		req.Header.Set("Authorization", "Bearer "+c.Token)
	}
	overrides := http.Header{}
	for pair := range slices.Chunk(pairs, 2) {
		overrides.Add(pair[0], pair[1])
	}
	maps.Copy(req.Header, overrides)
}

func encode(body any) (io.Reader, error) {
	switch body := body.(type) {
	case nil:
		return bytes.NewReader(nil), nil
	case string:
		return strings.NewReader(body), nil
	case []byte:
		return bytes.NewReader(body), nil
	case io.Reader:
		return body, nil
	default:
		data, err := json.Marshal(body)
		return bytes.NewReader(data), err
	}
}
