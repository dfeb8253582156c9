// Package metal is a client for the VM host API that metald serves.
//
// A mutation returns once the host has stored the desired state. To wait for its outcome, poll
// [Client.GetVM] until the observed generation equals the desired one or an error is observed.
package metal

import (
	"context"
	"crypto/rand"
	"net/http"
	"net/netip"
	"strings"

	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/internal/httpapi"
)

// Client calls one host. It is safe for concurrent use.
//
// Methods return an [*Error] if the host rejects a request and a [*ConnectError] if it does not
// respond. They do not retry, and have no timeout other than their context. All except RestartVM,
// CreateSnapshot and OpenConsole are idempotent.
type Client struct {
	http  httpapi.Client
	fence string
}

const maxErrorBytes = 1 << 20

// New returns a client for the host at server, such as "https://192.0.2.11:9000". The TLS
// configuration of httpClient must trust the regional CA and present the Atlas client certificate.
func New(server string, httpClient *http.Client) *Client {
	return &Client{http: httpapi.Client{
		Server:        strings.TrimRight(server, "/"),
		Peer:          "host",
		HTTP:          httpClient,
		MaxErrorBytes: maxErrorBytes,
		DecodeError:   decodeError,
	}}
}

// NewFence returns a value for [Client.WithFence].
func NewFence() string { return rand.Text() }

// WithFence returns a copy of c that sends fence with its requests. The copy can change a VM only after
// its own GetVM, and can Sync only after its own Report, until a client with another fence makes that
// call. After a request has failed, continue with a new fence. See [metalv1.FenceHeader].
func (c *Client) WithFence(fence string) *Client { return &Client{http: c.http, fence: fence} }

// do sends in as JSON and decodes the response into out. Either may be nil.
func (c *Client) do(ctx context.Context, method, path string, in, out any) (status int, err error) {
	req := httpapi.Request{Method: method, Path: path, Body: in}
	if c.fence != "" {
		req.Header = http.Header{metalv1.FenceHeader: {c.fence}}
	}
	return c.http.Do(ctx, req, out)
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

// ProbeAddress checks whether something on the host's LAN, other than its own VMs, has an IPv4 address.
func (c *Client) ProbeAddress(ctx context.Context, address netip.Addr) (*metalv1.AddressProbeResult, error) {
	return call[metalv1.AddressProbeResult](ctx, c, http.MethodGet, "/v1/address-probe?address="+address.String(), nil)
}

// RenewCredentials asks the host to renew its certificate and CAs. Its reports show the outcome.
func (c *Client) RenewCredentials(ctx context.Context, request metalv1.CredentialsRenewal) error {
	_, err := c.do(ctx, http.MethodPost, "/v1/credentials/renew", request, nil)
	return err
}

// Region returns the mesh peers and the record of the last sync.
func (c *Client) Region(ctx context.Context) (*metalv1.Region, error) {
	return call[metalv1.Region](ctx, c, http.MethodGet, "/v1/region", nil)
}

// Log returns the recent log of metald.
func (c *Client) Log(ctx context.Context) (*meta.ProcessLog, error) {
	return call[meta.ProcessLog](ctx, c, http.MethodGet, "/v1/log", nil)
}

// Sync replaces the host's mesh peers, prefetched images and trusted keys, and returns its status.
// A nil or empty list removes all entries.
func (c *Client) Sync(ctx context.Context, s metalv1.Sync) (*metalv1.HostReport, error) {
	s.WireGuardPeers = nonNil(s.WireGuardPeers)
	s.Images = nonNil(s.Images)
	s.TrustedKeys = nonNil(s.TrustedKeys)
	for i, peer := range s.WireGuardPeers {
		s.WireGuardPeers[i].AllowedPrefixes = nonNil(peer.AllowedPrefixes)
	}
	return call[metalv1.HostReport](ctx, c, http.MethodPost, "/v1/sync", s)
}
