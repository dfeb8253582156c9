package client

import (
	"context"
	"io"
	"net/http"
	"net/url"

	"github.com/coder/websocket"

	metalv1 "freehold.dev/freehold/api/metal"
)

func vmRoute(name, route string) string {
	return "/api/v1/virtual-machines/" + url.PathEscape(name) + "/" + route
}

// OpenConsole opens a console of a VM. Binary messages carry terminal data, and a text message such
// as {"resize":{"cols":80,"rows":24}} sets the size. The caller must keep reading, or the server
// drops the connection, and must close it; ctx covers only the handshake.
func (c *Client) OpenConsole(ctx context.Context, vm string, mode metalv1.ConsoleMode) (*websocket.Conn, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, c.cfg.Timeout, &ConnectError{Server: c.Server(), Err: context.DeadlineExceeded})
	defer cancel()
	r := request{method: http.MethodGet, path: vmRoute(vm, "console"), query: params{"mode": string(mode)}}
	req, err := c.newRequest(ctx, r)
	if err != nil {
		return nil, err
	}
	conn, resp, err := websocket.Dial(ctx, req.URL.String(), &websocket.DialOptions{HTTPClient: c.http, HTTPHeader: req.Header})
	if resp != nil && resp.StatusCode >= http.StatusMultipleChoices {
		defer func() { _ = resp.Body.Close() }()
		body, _ := io.ReadAll(resp.Body) // Dial has buffered it
		return nil, decodeError(r, resp, body)
	}
	if err != nil {
		return nil, c.sendError(ctx, err)
	}
	conn.SetReadLimit(1 << 20)
	return conn, nil
}

// VMUsage returns the resource usage of a VM. It fails with a conflict if the VM has no process.
func (c *Client) VMUsage(ctx context.Context, vm string) (*metalv1.Usage, error) {
	return fetch[metalv1.Usage](ctx, c, vmRoute(vm, "usage"), nil)
}
