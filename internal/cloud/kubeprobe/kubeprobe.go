// Package kubeprobe checks whether a tenant's Kubernetes API is reachable and ready, and makes the
// few other requests that the controllers need.
package kubeprobe

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"time"
)

// Target is a Kubernetes API endpoint with mutual TLS credentials.
type Target struct {
	// Endpoint is an https URL without a path.
	Endpoint string
	// ServerName is the name that the server's certificate must have. It defaults to the endpoint's host.
	ServerName string
	// CA, Certificate and Key are PEM.
	CA, Certificate, Key []byte
	// Dial opens the connection. If nil, the host's network is used.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
}

// Result is the outcome of a probe.
type Result struct {
	// Available reports whether a server with a certificate from the tenant's CA responded.
	Available bool
	// Ready reports whether /readyz returned 200.
	Ready bool
	// Message explains why Ready is false.
	Message string
}

// maxBody limits how much of a response is read.
const maxBody = 64 << 10

func (t Target) client() (*http.Client, error) {
	pair, err := tls.X509KeyPair(t.Certificate, t.Key)
	if err != nil {
		return nil, fmt.Errorf("invalid Kubernetes client certificate: %w", err)
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(t.CA) {
		return nil, errors.New("invalid Kubernetes CA: no certificate found")
	}
	transport := &http.Transport{
		Proxy:           http.ProxyFromEnvironment,
		DialContext:     t.Dial,
		TLSClientConfig: &tls.Config{ServerName: t.ServerName, RootCAs: roots, Certificates: []tls.Certificate{pair}, MinVersion: tls.VersionTLS12},
	}
	return &http.Client{Transport: transport, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}, nil
}

// Probe requests /readyz, waiting at most timeout.
func Probe(ctx context.Context, t Target, timeout time.Duration) Result {
	c, err := NewClient(t)
	if err != nil {
		return Result{Message: err.Error()}
	}
	defer c.Close()
	return c.Probe(ctx, timeout)
}

// Probe is like the function [Probe], but keeps the connection for later requests.
func (c *Client) Probe(ctx context.Context, timeout time.Duration) Result {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	status, body, err := send(ctx, c.http, http.MethodGet, c.endpoint+"/readyz")
	if err != nil {
		return Result{Message: fmt.Sprintf("cannot reach %s: %s", c.endpoint, explain(err))}
	}
	if status != http.StatusOK {
		return Result{Available: true, Message: notReady(status, body)}
	}
	return Result{Available: true, Ready: true}
}

func send(ctx context.Context, c *http.Client, method, target string) (int, []byte, error) {
	req, err := http.NewRequestWithContext(ctx, method, target, nil)
	if err != nil {
		return 0, nil, err
	}
	resp, err := c.Do(req)
	if err != nil {
		return 0, nil, err
	}
	defer func() { _ = resp.Body.Close() }()
	body, err := io.ReadAll(io.LimitReader(resp.Body, maxBody))
	return resp.StatusCode, body, err
}

func explain(err error) string {
	var (
		unknown  x509.UnknownAuthorityError
		hostname x509.HostnameError
		network  *net.OpError
	)
	switch {
	case errors.As(err, &unknown):
		return "the server certificate is not from this tenant's CA; another service may be using the address, " +
			`or the CA was replaced (see --adopt in "freehold rotate tenant --help")`
	case errors.As(err, &hostname):
		return fmt.Sprintf("the server certificate is not valid for this host: %v", hostname)
	case errors.Is(err, context.DeadlineExceeded):
		return "request timed out"
	case errors.As(err, &network):
		return network.Err.Error() // The full text has the local port, and so would change with each probe.
	}
	return err.Error()
}

// notReady lists the failed checks, which /readyz prints one per line with the prefix "[-]".
func notReady(status int, body []byte) string {
	switch status {
	case http.StatusUnauthorized, http.StatusForbidden:
		return fmt.Sprintf("the Kubernetes API rejected the tenant's client certificate (%d)", status)
	}
	var failed []string
	for lines := bufio.NewScanner(strings.NewReader(string(body))); lines.Scan(); {
		if name, ok := strings.CutPrefix(lines.Text(), "[-]"); ok {
			name, _, _ = strings.Cut(name, " ")
			failed = append(failed, name)
		}
	}
	if len(failed) > 0 {
		return fmt.Sprintf("the Kubernetes API is not ready (%d): %s", status, strings.Join(failed, ", "))
	}
	return fmt.Sprintf("the Kubernetes API is not ready (%d)", status)
}
