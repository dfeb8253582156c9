// Package agent is the client that a node's agent uses to talk to the hub (/agent/v1).
package agent

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"sync/atomic"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	"freehold.dev/freehold/client/internal/dial"
	"freehold.dev/freehold/client/internal/httpapi"
)

// Options configure a [Client].
type Options struct {
	// Server is the base URL of the hub, such as "https://hub.example.com:8080".
	Server string
	// CAFile is a PEM file of CA certificates to trust instead of the system roots.
	CAFile string
	// Fingerprint pins the server instead of verifying its certificate chain. It is the hex SHA-256
	// of the DER public key or certificate. A "sha256:" prefix and colons are optional.
	Fingerprint string
	// OnKeyRotation, if set, is called when the server presents a new key that the pinned one has
	// endorsed. The client then trusts only the new key; store its fingerprint for later clients.
	OnKeyRotation func(fingerprint string)
	// UserAgent defaults to "freehold-agent".
	UserAgent string
	// Timeout limits each request, in addition to a long poll's wait. The default is 30s.
	Timeout time.Duration
	// HTTPClient replaces the client that CAFile and Fingerprint configure.
	HTTPClient *http.Client
}

// Client calls the agent API. It is safe for concurrent use. Over HTTPS, requests share one HTTP/2
// connection, which is closed if pings time out.
//
// Methods return an [*Error] for an error response and a [*ConnectError] if no response arrived.
// They do not retry.
type Client struct {
	anonymous *httpapi.Client // sends no token
	token     atomic.Pointer[string]
}

const (
	pingAfter   = 15 * time.Second
	pingTimeout = 10 * time.Second
	// maxResponseBytes leaves room for a 1 MiB config version after JSON escaping.
	maxResponseBytes = 16 << 20
)

// New returns a Client. It reads the CA file but does not contact the server.
func New(o Options) (*Client, error) {
	base, err := dial.ParseServer(o.Server)
	if err != nil {
		return nil, err
	}
	if o.HTTPClient == nil {
		transport, err := dial.Transport(o.CAFile, o.Fingerprint, o.OnKeyRotation)
		if err != nil {
			return nil, err
		}
		transport.ForceAttemptHTTP2 = true
		transport.HTTP2 = &http.HTTP2Config{SendPingTimeout: pingAfter, PingTimeout: pingTimeout}
		transport.DisableCompression = true
		o.HTTPClient = &http.Client{Transport: transport}
	}
	return &Client{anonymous: &httpapi.Client{
		Server:           base.String(),
		Peer:             "hub",
		HTTP:             o.HTTPClient,
		UserAgent:        cmp.Or(o.UserAgent, "freehold-agent"),
		Timeout:          cmp.Or(o.Timeout, 30*time.Second),
		MaxResponseBytes: maxResponseBytes,
		MaxErrorBytes:    maxResponseBytes,
		DecodeError:      decodeError,
	}}, nil
}

// Server returns the base URL of the hub.
func (c *Client) Server() string { return c.anonymous.Server }

// SetSessionToken sets the bearer token for later requests. Enroll and Session call it.
func (c *Client) SetSessionToken(token string) { c.token.Store(&token) }

// SessionToken returns the current bearer token, or "" if there is none.
func (c *Client) SessionToken() string {
	if token := c.token.Load(); token != nil {
		return *token
	}
	return ""
}

// Close closes idle connections.
func (c *Client) Close() { c.anonymous.HTTP.CloseIdleConnections() }

// Enroll binds the node to its key and starts a session. It can be retried until the enrollment
// token expires.
func (c *Client) Enroll(ctx context.Context, in agentv1.EnrollRequest) (*agentv1.EnrollResponse, error) {
	out, err := call[agentv1.EnrollResponse](ctx, c.anonymous, post("/agent/v1/enroll", in))
	if err != nil {
		return nil, err
	}
	c.SetSessionToken(out.SessionToken)
	return out, nil
}

// Session starts a new session. It fills in Challenge and Signature by signing the hub's challenge
// with key.
func (c *Client) Session(ctx context.Context, in agentv1.SessionRequest, key ed25519.PrivateKey) (*agentv1.Session, error) {
	in.Challenge, in.Signature = "", ""
	send := func() (*agentv1.Session, error) {
		return call[agentv1.Session](ctx, c.anonymous, post("/agent/v1/session", in))
	}
	out, err := send()
	var apiErr *Error
	if errors.As(err, &apiErr) && apiErr.Code == agentv1.CodeChallenge {
		in.Challenge = apiErr.Challenge()
		if in.Challenge == "" {
			return nil, fmt.Errorf("renew session: response has no challenge: %w", err)
		}
		statement := agentv1.SessionStatement(in.NodeID, in.BootID, in.Challenge)
		in.Signature = base64.StdEncoding.EncodeToString(ed25519.Sign(key, statement))
		out, err = send()
	}
	if err != nil {
		return nil, err
	}
	c.SetSessionToken(out.SessionToken)
	return out, nil
}

// Deleted asks the hub whether the node that owns in.RefreshCredential was deleted. It does not
// start a session. It returns false if the hub is unreachable or does not know the node.
func (c *Client) Deleted(ctx context.Context, in agentv1.SessionRequest) bool {
	_, err := c.anonymous.Do(ctx, post("/agent/v1/session", in), nil)
	return HasCode(err, agentv1.CodeNodeDeleted)
}

// Report sends a report. An [agentv1.CodeStaleReport] error carries an [Error.Cursor].
func (c *Client) Report(ctx context.Context, in agentv1.Report) (*agentv1.ReportResponse, error) {
	return call[agentv1.ReportResponse](ctx, c.authenticated(), post("/agent/v1/reports", in))
}

// Leases acquires, renews and releases the leases of replicas.
func (c *Client) Leases(ctx context.Context, in agentv1.LeaseRequest) (*agentv1.LeaseResponse, error) {
	return call[agentv1.LeaseResponse](ctx, c.authenticated(), post("/agent/v1/leases", in))
}

// Commands long-polls the hub for commands and requests. The response is empty if none arrive within
// the given duration.
func (c *Client) Commands(ctx context.Context, wait time.Duration) (*agentv1.Commands, error) {
	r := httpapi.Request{Method: http.MethodGet, Path: "/agent/v1/commands", Query: httpapi.Params{"wait": wait.String()}, Wait: wait}
	return call[agentv1.Commands](ctx, c.authenticated(), r)
}

// Config fetches a config version. The caller must verify the digest.
func (c *Client) Config(ctx context.Context, id string) (*agentv1.ConfigContent, error) {
	r := httpapi.Request{Method: http.MethodGet, Path: "/agent/v1/config-versions/" + url.PathEscape(id)}
	return call[agentv1.ConfigContent](ctx, c.authenticated(), r)
}

// Values reports which secrets and variables the node has, and returns the changes that it must make.
func (c *Client) Values(ctx context.Context, in agentv1.ValuesRequest) (*agentv1.ValueChanges, error) {
	return call[agentv1.ValueChanges](ctx, c.authenticated(), post("/agent/v1/values", in))
}

// Respond responds to an [agentv1.Request]. It fails with 404 if the request is no longer pending.
func (c *Client) Respond(ctx context.Context, requestID string, in agentv1.Response) error {
	_, err := c.authenticated().Do(ctx, post("/agent/v1/requests/"+url.PathEscape(requestID), in), nil)
	return err
}

// authenticated returns a client that sends the current session token.
func (c *Client) authenticated() *httpapi.Client {
	withToken := *c.anonymous
	withToken.Token = c.SessionToken()
	return &withToken
}

func post(path string, body any) httpapi.Request {
	return httpapi.Request{Method: http.MethodPost, Path: path, Body: body}
}

// call sends r and returns the decoded response.
func call[R any](ctx context.Context, c *httpapi.Client, r httpapi.Request) (*R, error) {
	out := new(R)
	if _, err := c.Do(ctx, r, out); err != nil {
		return nil, err
	}
	return out, nil
}
