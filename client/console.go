package client

import (
	"context"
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
	r := request{Method: http.MethodGet, Path: vmRoute(vm, "console"), Query: params{"mode": string(mode)}}
	return c.http.OpenWebSocket(ctx, r)
}

// VMUsage returns the resource usage of a VM. It fails with a conflict if the VM has no process.
func (c *Client) VMUsage(ctx context.Context, vm string) (*metalv1.Usage, error) {
	return fetch[metalv1.Usage](ctx, c, vmRoute(vm, "usage"), nil)
}
