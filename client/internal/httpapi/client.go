// Package httpapi sends requests and classifies failures for all of Freehold's Go clients. Each
// client supplies what is specific to its API: limits, the format of errors, and any retries.
package httpapi

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/coder/websocket"
)

// Client sends requests to one server. It is safe for concurrent use, and can be copied.
//
// Its methods make one attempt. They return the result of DecodeError for a status of 300 or more,
// the context's cause if the context ends, and a [*ConnectError] if the connection fails.
type Client struct {
	// Server is the base URL, without a trailing slash.
	Server string
	// Peer is what error messages call the server, such as "hub". It defaults to "server".
	Peer string
	HTTP *http.Client
	// UserAgent and the bearer token Token are sent unless they are empty.
	UserAgent, Token string

	// Timeout limits each request, except those of [Client.Open]. Zero means no limit.
	Timeout time.Duration
	// MaxResponseBytes limits the body of a successful response, except for [Client.Open].
	// MaxErrorBytes limits the body of an error response. Zero means no limit.
	MaxResponseBytes, MaxErrorBytes int64

	// DecodeError converts an error response to the API's error type.
	DecodeError func(*ErrorResponse) error
	// Warn, if set, is called with the text of each Warning header.
	Warn func(text string)
}

// maxMessageBytes limits a WebSocket message.
const maxMessageBytes = 1 << 20

// Do sends r, decodes the JSON response into out unless out is nil, and returns the status code.
func (c *Client) Do(ctx context.Context, r Request, out any) (status int, err error) {
	body, status, err := c.Read(ctx, r)
	if err != nil {
		return 0, err
	}
	if err := r.DecodeResponse(body, out); err != nil {
		return 0, err
	}
	return status, nil
}

// Read sends r and returns the body and status code of the response.
func (c *Client) Read(ctx context.Context, r Request) (body []byte, status int, err error) {
	ctx, cancel := c.withTimeout(ctx, r)
	defer cancel()
	resp, err := c.send(ctx, r)
	if err != nil {
		return nil, 0, err
	}
	defer resp.Body.Close()
	body, err = c.readBody(ctx, r, resp.Body, c.MaxResponseBytes)
	if err != nil {
		return nil, 0, err
	}
	return body, resp.StatusCode, nil
}

// Open sends r and returns the body of the response as a stream, which the caller must close.
func (c *Client) Open(ctx context.Context, r Request) (io.ReadCloser, error) {
	resp, err := c.send(ctx, r)
	if err != nil {
		return nil, err
	}
	return resp.Body, nil
}

// OpenWebSocket sends r as a WebSocket handshake. ctx and the timeout cover only the handshake. The
// caller must close the connection.
func (c *Client) OpenWebSocket(ctx context.Context, r Request) (*websocket.Conn, error) {
	ctx, cancel := c.withTimeout(ctx, r)
	defer cancel()
	req, err := c.newRequest(ctx, r)
	if err != nil {
		return nil, err
	}
	conn, resp, err := websocket.Dial(ctx, req.URL.String(), &websocket.DialOptions{HTTPClient: c.HTTP, HTTPHeader: req.Header})
	if resp != nil && resp.StatusCode >= http.StatusMultipleChoices {
		defer resp.Body.Close()
		return nil, c.responseError(ctx, r, resp)
	}
	if err != nil {
		return nil, c.TransportError(ctx, err)
	}
	conn.SetReadLimit(maxMessageBytes)
	return conn, nil
}

// withTimeout limits ctx to the client's timeout plus r.Wait. The cause of that timeout is a
// [*ConnectError], so that callers can tell it from the end of their own context.
func (c *Client) withTimeout(ctx context.Context, r Request) (context.Context, context.CancelFunc) {
	if c.Timeout == 0 {
		return ctx, func() {}
	}
	return context.WithTimeoutCause(ctx, c.Timeout+r.Wait, c.connectError(context.DeadlineExceeded))
}

// send returns the response to r if it is successful.
func (c *Client) send(ctx context.Context, r Request) (*http.Response, error) {
	req, err := c.newRequest(ctx, r)
	if err != nil {
		return nil, err
	}
	resp, err := c.HTTP.Do(req)
	if err != nil {
		return nil, c.TransportError(ctx, err)
	}
	if c.Warn != nil {
		for _, header := range resp.Header.Values("Warning") {
			c.Warn(warningText(header))
		}
	}
	if resp.StatusCode >= http.StatusMultipleChoices {
		defer resp.Body.Close()
		return nil, c.responseError(ctx, r, resp)
	}
	return resp, nil
}

// readBody reads a body of at most limit bytes, or of any size if limit is 0. After an error, it
// also returns what it has read.
func (c *Client) readBody(ctx context.Context, r Request, body io.Reader, limit int64) ([]byte, error) {
	if limit > 0 {
		body = io.LimitReader(body, limit+1)
	}
	data, err := io.ReadAll(body)
	if err != nil {
		return data, c.TransportError(ctx, err)
	}
	if limit > 0 && int64(len(data)) > limit {
		return data[:limit], fmt.Errorf("%s: response exceeds %d bytes", r, limit)
	}
	return data, nil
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
