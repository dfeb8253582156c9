package transfer

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	metalclient "freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/metal/migration"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
)

// requestTimeout bounds a request to the coordination API. The source responds sooner, even if it is
// still waiting for a guest.
const requestTimeout = 45 * time.Second

// Client is the destination's side of transfers. All fields are required.
type Client struct {
	// TLS returns the configuration for connecting to a host.
	TLS        func(serverName string) *tls.Config
	Hypervisor Hypervisor
	// RestoreConnections adds an arriving VM's network connections to this host's connection
	// tracking. It skips those that it cannot add.
	RestoreConnections func(ctx context.Context, id string, all []network.Connection)
}

// Peer returns a client for the source host of migration id.
func (c *Client) Peer(id string, req migration.Request) migration.Peer {
	host := c.remote(req.Source)
	source := metalclient.NewSource(req.Source, host.httpClient(), id, req.VirtualMachineID, req.Attempt)
	return &peer{remoteHost: host, Source: source, vm: req.VirtualMachineID}
}

type peer struct {
	remoteHost
	*metalclient.Source
	vm string
}

// remoteHost connects to the source of a transfer.
type remoteHost struct {
	*Client
	host string
}

// remote returns the host whose coordination API is at rawURL.
func (c *Client) remote(rawURL string) remoteHost {
	h := remoteHost{Client: c}
	if u, err := url.Parse(rawURL); err == nil { // validated when the request was stored
		h.host = u.Hostname()
	}
	return h
}

func (h remoteHost) httpClient() *http.Client {
	// Disable keep-alives, because a network failure can break an idle connection without notice.
	transport := &http.Transport{DialTLSContext: h.dial, DisableKeepAlives: true, ResponseHeaderTimeout: requestTimeout}
	return &http.Client{Transport: roundTripper{transport}, Timeout: 2 * requestTimeout}
}

// requestStream asks the source for the ticket of a transfer.
type requestStream func(context.Context, metalv1.StreamRequest) (*metalv1.Stream, error)

// roundTripper marks network errors as migration.ErrTransfer.
type roundTripper struct{ http.RoundTripper }

func (t roundTripper) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := t.RoundTripper.RoundTrip(r)
	if err != nil {
		return nil, failed("call the source's coordination API (usually on port 9001)", err)
	}
	return resp, nil
}

// failed returns a migration.ErrTransfer. The cause must not contain host paths.
func failed(operation string, cause error) error {
	return &vm.RejectedError{Err: migration.ErrTransfer, Message: fmt.Sprintf("%s: %v", operation, cause)}
}

func (h remoteHost) dial(ctx context.Context, network, address string) (net.Conn, error) {
	d := tls.Dialer{NetDialer: &net.Dialer{Timeout: connectTimeout}, Config: h.TLS(h.host)}
	conn, err := d.DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return abruptConn{conn.(*tls.Conn)}, nil
}

// open requests a transfer and calls receive with its n connections, which are closed when ctx is
// done or receive returns.
func (h remoteHost) open(ctx context.Context, request requestStream, req metalv1.StreamRequest, n int, receive func([]net.Conn) error) error {
	stream, err := request(ctx, req)
	if err != nil {
		return err
	}
	conns := make([]net.Conn, n)
	defer closeAll(conns...)
	for i := range conns {
		conns[i], err = h.dial(ctx, "tcp", net.JoinHostPort(h.host, strconv.Itoa(stream.Port)))
		if err == nil {
			// Each connection starts with the ticket and a byte that holds its index.
			_, err = conns[i].Write(append([]byte(stream.Ticket), byte(i)))
		}
		if err != nil {
			return failed("connect to the source's stream port", err)
		}
	}
	stop := context.AfterFunc(ctx, func() { closeAll(conns...) })
	defer stop()
	return receive(conns)
}
