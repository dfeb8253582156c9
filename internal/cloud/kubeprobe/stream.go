package kubeprobe

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"time"
)

// Multiplexed returns a client for the same target that suits watches: its requests share one HTTP/2
// connection, and fail within 20 seconds if the server vanishes. The caller must close it.
func (c *Client) Multiplexed() *Client {
	transport := c.http.Transport.(*http.Transport).Clone()
	transport.ForceAttemptHTTP2 = true
	transport.IdleConnTimeout = time.Minute
	transport.HTTP2 = &http.HTTP2Config{SendPingTimeout: 10 * time.Second, PingTimeout: 10 * time.Second}
	return &Client{endpoint: c.endpoint, http: &http.Client{Transport: transport, CheckRedirect: c.http.CheckRedirect}}
}

// Open sends a request and returns the body of a successful response, which the caller must close.
func (c *Client) Open(ctx context.Context, method, path, contentType string, in any) (_ io.ReadCloser, err error) {
	var body []byte
	if in != nil {
		if body, err = json.Marshal(in); err != nil {
			return nil, fmt.Errorf("encode request for %s: %w", path, err)
		}
	}
	req, err := http.NewRequestWithContext(ctx, method, c.endpoint+path, bytes.NewReader(body))
	if err != nil {
		return nil, fmt.Errorf("build request for %s: %w", path, err)
	}
	req.Header.Set("Accept", "application/json")
	if in != nil {
		req.Header.Set("Content-Type", contentType)
	}
	resp, err := c.http.Do(req)
	if err != nil {
		return nil, fmt.Errorf("cannot reach %s: %s", c.endpoint, explain(err))
	}
	if resp.StatusCode/100 == 2 {
		return resp.Body, nil
	}
	defer func() { _ = resp.Body.Close() }()
	refused := new(StatusError)
	_ = json.NewDecoder(io.LimitReader(resp.Body, maxBody)).Decode(&refused.Status) // A proxy may respond with anything.
	refused.Code = int32(resp.StatusCode)
	return nil, refused
}

// AwaitEvent opens the watch at path, and returns nil once it has an event. It does not decode the event.
func (c *Client) AwaitEvent(ctx context.Context, path string) error {
	body, err := c.Open(ctx, http.MethodGet, path, "", nil)
	if err != nil {
		return err
	}
	defer func() { _ = body.Close() }()
	if _, err := io.ReadFull(body, make([]byte, 1)); err != nil {
		return fmt.Errorf("watch %s: %w", path, err)
	}
	return nil
}
