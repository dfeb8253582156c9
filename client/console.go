package client

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"strconv"

	"github.com/coder/websocket"
	"golang.org/x/crypto/ssh"

	atlasv1 "freehold.dev/freehold/api/atlas"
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

// SSH logs in to a VM as root, through the server and the VM's host. It fails with a transient error
// while the guest boots. The connection supports only sessions. The caller must close it; ctx covers
// only the login.
func (c *Client) SSH(ctx context.Context, vm string) (*ssh.Client, error) {
	socket, err := c.OpenConsole(ctx, vm, metalv1.ConsoleExec)
	if err != nil {
		return nil, err
	}
	defer context.AfterFunc(ctx, func() { _ = socket.CloseNow() })()
	// The peer is the VM's host, which TLS has authenticated. Its SSH key is random.
	config := &ssh.ClientConfig{User: "root", HostKeyCallback: ssh.InsecureIgnoreHostKey()}
	open := context.WithoutCancel(ctx)
	conn, channels, requests, err := ssh.NewClientConn(websocket.NetConn(open, socket, websocket.MessageBinary), vm, config)
	if err != nil {
		return nil, c.http.TransportError(ctx, fmt.Errorf("start SSH with VM %s: %w", vm, err))
	}
	return ssh.NewClient(conn, channels, requests), nil
}

// VMLog returns a page of a VM's serial output. after is the Next of the previous page. If it is empty,
// the page starts tail lines before the end, or at the beginning if tail is negative.
func (c *Client) VMLog(ctx context.Context, vm, after string, tail int) (*atlasv1.VMLog, error) {
	return fetch[atlasv1.VMLog](ctx, c, vmRoute(vm, "logs"), params{"after": after, "tail": strconv.Itoa(tail)})
}

// VMUsage returns the resource usage of a VM. It fails with a conflict if the VM has no process.
func (c *Client) VMUsage(ctx context.Context, vm string) (*metalv1.Usage, error) {
	return fetch[metalv1.Usage](ctx, c, vmRoute(vm, "usage"), nil)
}
