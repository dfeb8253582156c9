// Package agent is the client that a node's agent uses to talk to the hub (/agent/v1).
package agent

import (
	"bytes"
	"cmp"
	"context"
	"crypto/ed25519"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"sync/atomic"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	"freehold.dev/freehold/client/internal/dial"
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
	base    *url.URL
	http    *http.Client
	options Options
	token   atomic.Pointer[string]
}

const (
	pingAfter   = 15 * time.Second
	pingTimeout = 10 * time.Second
	// maxResponse leaves room for a 1 MiB config version after JSON escaping.
	maxResponse = 16 << 20
)

// New returns a Client. It reads the CA file but does not contact the server.
func New(o Options) (*Client, error) {
	base, err := dial.ParseServer(o.Server)
	if err != nil {
		return nil, err
	}
	o.UserAgent = cmp.Or(o.UserAgent, "freehold-agent")
	o.Timeout = cmp.Or(o.Timeout, 30*time.Second)
	c := &Client{base: base, http: o.HTTPClient, options: o}
	if c.http == nil {
		transport, err := dial.Transport(o.CAFile, o.Fingerprint)
		if err != nil {
			return nil, err
		}
		transport.ForceAttemptHTTP2 = true
		transport.HTTP2 = &http.HTTP2Config{SendPingTimeout: pingAfter, PingTimeout: pingTimeout}
		transport.DisableCompression = true
		c.http = &http.Client{Transport: transport}
	}
	return c, nil
}

// Server returns the base URL of the hub.
func (c *Client) Server() string { return c.base.String() }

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
func (c *Client) Close() { c.http.CloseIdleConnections() }

// Enroll binds the node to its key and starts a session. It can be retried until the enrollment
// token expires.
func (c *Client) Enroll(ctx context.Context, in agentv1.EnrollRequest) (*agentv1.EnrollResponse, error) {
	out := &agentv1.EnrollResponse{}
	if err := c.do(ctx, call{method: http.MethodPost, path: "/agent/v1/enroll", body: in, public: true}, out); err != nil {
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
		out := &agentv1.Session{}
		return out, c.do(ctx, call{method: http.MethodPost, path: "/agent/v1/session", body: in, public: true}, out)
	}
	out, err := send()
	var apiErr *Error
	if errors.As(err, &apiErr) && apiErr.Code == agentv1.CodeChallenge {
		if in.Challenge = apiErr.Challenge(); in.Challenge == "" {
			return nil, fmt.Errorf("renew session: response has no challenge: %w", err)
		}
		in.Signature = base64.StdEncoding.EncodeToString(ed25519.Sign(key, agentv1.SessionStatement(in.NodeID, in.BootID, in.Challenge)))
		out, err = send()
	}
	if err != nil {
		return nil, err
	}
	c.SetSessionToken(out.SessionToken)
	return out, nil
}

// Deleted reports whether the hub states that the node of in's refresh credential was deleted. It
// does not start a session. It returns false if the hub is unreachable or does not know the node.
func (c *Client) Deleted(ctx context.Context, in agentv1.SessionRequest) bool {
	err := c.do(ctx, call{method: http.MethodPost, path: "/agent/v1/session", body: in, public: true}, nil)
	return HasCode(err, agentv1.CodeNodeDeleted)
}

// Report sends a report. An [agentv1.CodeStaleReport] error carries an [Error.Cursor].
func (c *Client) Report(ctx context.Context, in agentv1.Report) (*agentv1.ReportResponse, error) {
	out := &agentv1.ReportResponse{}
	if err := c.do(ctx, call{method: http.MethodPost, path: "/agent/v1/reports", body: in}, out); err != nil {
		return nil, err
	}
	return out, nil
}

// Commands waits up to wait for work. The response is empty if there is none.
func (c *Client) Commands(ctx context.Context, wait time.Duration) (*agentv1.Commands, error) {
	out := &agentv1.Commands{}
	query := url.Values{"wait": {wait.String()}}
	if err := c.do(ctx, call{method: http.MethodGet, path: "/agent/v1/commands", query: query, wait: wait}, out); err != nil {
		return nil, err
	}
	return out, nil
}

// Config fetches a config version. The caller must verify the digest.
func (c *Client) Config(ctx context.Context, id string) (*agentv1.ConfigContent, error) {
	out := &agentv1.ConfigContent{}
	if err := c.do(ctx, call{method: http.MethodGet, path: "/agent/v1/config-versions/" + url.PathEscape(id)}, out); err != nil {
		return nil, err
	}
	return out, nil
}

// SendLogs responds to an [agentv1.Request]. It fails with 404 if the request is no longer pending.
func (c *Client) SendLogs(ctx context.Context, requestID string, in agentv1.LogResponse) error {
	return c.do(ctx, call{method: http.MethodPost, path: "/agent/v1/requests/" + url.PathEscape(requestID), body: in}, nil)
}

type call struct {
	method, path string
	query        url.Values
	body         any
	// public requests are sent without a session token.
	public bool
	wait   time.Duration
}

func (c *Client) do(ctx context.Context, in call, out any) error {
	timed, cancel := context.WithTimeout(ctx, c.options.Timeout+in.wait)
	defer cancel()
	req, err := c.request(timed, in)
	if err != nil {
		return err
	}
	resp, err := c.http.Do(req)
	if err != nil {
		return c.connectError(ctx, err)
	}
	defer func() { _ = resp.Body.Close() }()
	data, err := io.ReadAll(io.LimitReader(resp.Body, maxResponse+1))
	switch {
	case err != nil:
		return c.connectError(ctx, err)
	case len(data) > maxResponse:
		return fmt.Errorf("%s %s: response exceeds %d bytes", in.method, in.path, maxResponse)
	case resp.StatusCode >= http.StatusMultipleChoices:
		return decodeError(in, resp, data)
	case out == nil:
		return nil
	}
	if err := json.Unmarshal(data, out); err != nil {
		return fmt.Errorf("%s %s: decode response: %w", in.method, in.path, err)
	}
	return nil
}

func (c *Client) request(ctx context.Context, in call) (*http.Request, error) {
	var body io.Reader
	if in.body != nil {
		data, err := json.Marshal(in.body)
		if err != nil {
			return nil, fmt.Errorf("encode request: %w", err)
		}
		body = bytes.NewReader(data)
	}
	u := c.base.String() + in.path
	if len(in.query) > 0 {
		u += "?" + in.query.Encode()
	}
	req, err := http.NewRequestWithContext(ctx, in.method, u, body)
	if err != nil {
		return nil, err
	}
	if body != nil {
		req.Header.Set("Content-Type", "application/json")
	}
	req.Header.Set("Accept", "application/json")
	req.Header.Set("User-Agent", c.options.UserAgent)
	if token := c.SessionToken(); token != "" && !in.public {
		req.Header.Set("Authorization", "Bearer "+token)
	}
	return req, nil
}

func (c *Client) connectError(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	var u *url.Error
	if errors.As(err, &u) {
		err = u.Err
	}
	return &ConnectError{Server: c.Server(), Err: err}
}

func retryAfter(h http.Header) time.Duration {
	if s, err := strconv.Atoi(h.Get("Retry-After")); err == nil && s > 0 {
		return time.Duration(s) * time.Second
	}
	return 0
}
