// Package download is the policy for fetching files from URLs that users supply: which addresses
// may be contacted, which redirects are followed, and which responses are worth retrying.
//
// The server and metald both use it. Such URLs are often signed, so they must not leak to other servers.
package download

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"regexp"
	"strings"
	"syscall"
	"time"

	"golang.org/x/net/idna"
)

const (
	// maxRequests limits the length of a chain of redirects.
	maxRequests    = 10
	connectTimeout = 10 * time.Second
	idleTimeout    = 30 * time.Second
)

// numericHost matches the spellings of an IPv4 address that a proxy may accept, such as 0xa9fea9fe.
var numericHost = regexp.MustCompile(`^((\d+|0x[0-9a-f]+)(\.|$))+$`)

// RefusedError means that the policy forbids a request. A retry would be refused too. Its text
// contains neither the URL nor the address.
type RefusedError struct{ reason string }

func (e *RefusedError) Error() string { return e.reason }

// CheckHost returns a [*RefusedError] if host is an IP address at which a cloud's metadata service
// could hand out this machine's credentials. Other private addresses are allowed, because mirrors
// may use them. Host names are allowed too: the transport checks the addresses that they resolve to,
// unless a proxy resolves them.
func CheckHost(host string) error {
	// net/http maps Unicode digits and dots to ASCII before it connects.
	if ascii, err := idna.Lookup.ToASCII(host); err == nil {
		host = ascii
	}
	host = strings.TrimSuffix(host, ".")
	addr, err := netip.ParseAddr(host)
	if err != nil && numericHost.MatchString(host) {
		return &RefusedError{"an IPv4 address must consist of four decimal numbers"}
	}
	if isMetadataAddress(addr) {
		return &RefusedError{"link-local and cloud metadata addresses are not allowed"}
	}
	return nil
}

func isMetadataAddress(addr netip.Addr) bool {
	addr = addr.Unmap().WithZone("")
	switch addr.String() {
	case "fd00:ec2::254", "fd20:ce::254", "100.100.100.200": // AWS, Google and Alibaba
		return true
	}
	return addr.IsLinkLocalUnicast()
}

// NewTransport returns a transport that connects only to addresses that [CheckHost] allows, and
// uses the proxy from the environment. It waits up to headerTimeout for the response headers, or
// without a limit if that is 0.
func NewTransport(headerTimeout time.Duration) *http.Transport {
	dialer := &net.Dialer{Timeout: connectTimeout, Control: checkConnection}
	return &http.Transport{
		Proxy:                 proxyFor,
		DialContext:           dialer.DialContext,
		TLSHandshakeTimeout:   connectTimeout,
		ResponseHeaderTimeout: headerTimeout,
		IdleConnTimeout:       idleTimeout,
		DisableCompression:    true, // digests cover the bytes as served
	}
}

// proxyFor also checks the request's host, because the dialer sees only the address of the proxy.
func proxyFor(req *http.Request) (*url.URL, error) {
	if err := CheckHost(req.URL.Hostname()); err != nil {
		return nil, err
	}
	return http.ProxyFromEnvironment(req)
}

func checkConnection(_, address string, _ syscall.RawConn) error {
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return err
	}
	return CheckHost(host)
}

// NewClient returns a client that applies the policy to redirects. The transport should be based on
// [NewTransport].
func NewClient(transport http.RoundTripper) *http.Client {
	return &http.Client{Transport: transport, CheckRedirect: checkRedirect}
}

func checkRedirect(req *http.Request, via []*http.Request) error {
	req.Header.Del("Referer") // it would leak the signed URL to the next server
	if len(via) >= maxRequests {
		return &RefusedError{"too many redirects"}
	}
	return CheckHost(req.URL.Hostname())
}

// StatusError is a response with an unexpected HTTP status.
type StatusError struct{ Code int }

func (e *StatusError) Error() string {
	return fmt.Sprintf("server returned %d %s", e.Code, http.StatusText(e.Code))
}

// RetryableStatus reports whether a request that failed with an HTTP status may succeed later.
func RetryableStatus(code int) bool {
	return code >= http.StatusInternalServerError || code == http.StatusRequestTimeout || code == http.StatusTooManyRequests
}

// IsPermanent reports whether err is a refusal or an HTTP status that a retry would repeat.
func IsPermanent(err error) bool {
	if status, ok := errors.AsType[*StatusError](err); ok {
		return !RetryableStatus(status.Code)
	}
	return errors.As(err, new(*RefusedError))
}
