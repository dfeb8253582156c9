// Package peer carries requests from replicas to their leader, over mutual TLS with a key that all
// replicas derive from a shared secret.
package peer

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/big"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/netip"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/lease"
	"freehold.dev/freehold/internal/kernel/rest"
)

const (
	serverName  = "replica.freehold.internal"
	dialTimeout = 3 * time.Second
	// leaderTimeout is how long a request waits for a reachable leader. It covers a failover.
	leaderTimeout = lease.Duration + 5*time.Second
	// partitionTimeout ends a connection whose peer has stopped acknowledging packets, or reading them.
	// Waiting for a failover is not enough: that leader may still reach the database and keep its lease.
	partitionTimeout = 30 * time.Second
	retryInterval    = 100 * time.Millisecond
)

// Election tracks the leader. It is implemented by [lease.Elector].
type Election interface {
	Leader() (leader lease.Holder, deposed context.Context, err error)
}

// Network is one replica's connection to the others. It is an [http.RoundTripper] that sends every
// request to the leader.
type Network struct {
	election  Election
	tls       *tls.Config
	transport *http.Transport
}

// New returns a Network that trusts the processes with the same 32-byte secret.
func New(secret []byte, election Election) (*Network, error) {
	key := ed25519.NewKeyFromSeed(secret)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: serverName}, DNSNames: []string{serverName},
		NotBefore: time.Unix(0, 0), NotAfter: time.Date(9999, time.December, 31, 0, 0, 0, 0, time.UTC),
	}
	// Ed25519 signatures are deterministic, so every replica gets the same certificate.
	der, err := x509.CreateCertificate(nil, template, template, key.Public(), key)
	if err != nil {
		return nil, fmt.Errorf("create the replica certificate: %w", err)
	}
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("parse the replica certificate: %w", err)
	}
	trusted := x509.NewCertPool()
	trusted.AddCert(leaf)
	n := &Network{election: election, tls: &tls.Config{
		Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}}, MinVersion: tls.VersionTLS13,
		RootCAs: trusted, ServerName: serverName, ClientCAs: trusted, ClientAuth: tls.RequireAndVerifyClientCert,
	}}
	dialer := &tls.Dialer{Config: n.tls, NetDialer: &net.Dialer{
		Timeout: dialTimeout, KeepAliveConfig: net.KeepAliveConfig{Enable: true, Idle: dialTimeout, Interval: dialTimeout},
		Control: func(_, _ string, c syscall.RawConn) error {
			return c.Control(func(fd uintptr) {
				_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(partitionTimeout.Milliseconds()))
			})
		},
	}}
	// HTTP/1 carries WebSockets, and keeps one caller's limits from closing a connection that others
	// share. Idle connections are closed before the server would close them.
	n.transport = &http.Transport{
		DisableCompression: true, MaxIdleConnsPerHost: 64, IdleConnTimeout: 15 * time.Second,
		DialTLSContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			conn, err := dialer.DialContext(ctx, network, address)
			if err != nil {
				return nil, fmt.Errorf("%w; if that replica is running, check its --peer-address and the firewall", err)
			}
			return conn, nil
		},
	}
	return n, nil
}

// Close closes the idle connections.
func (n *Network) Close() error {
	n.transport.CloseIdleConnections()
	return nil
}

// Serve is like [rest.Serve] for the requests of replicas. h sees the address and scheme of the
// original client.
func (n *Network) Serve(ctx context.Context, l net.Listener, h http.Handler, o rest.ServeOptions) error {
	o.TLS = n.tls.Clone()
	o.TrustedProxies = rest.Proxies{netip.MustParsePrefix("0.0.0.0/0"), netip.MustParsePrefix("::/0")}
	return rest.Serve(ctx, l, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// Clear TLS in a copy of r: it describes the replica's connection, not the original client's.
		r = r.WithContext(r.Context())
		r.TLS = nil
		h.ServeHTTP(w, r)
	}), o)
}

// RoundTrip sends r to the leader. During a failover, it waits for the next leader and sends r again,
// unless r is not a GET and may have reached the previous leader. The response body is cut off if the
// replica that sends it stops being the leader.
func (n *Network) RoundTrip(r *http.Request) (*http.Response, error) {
	timeout := time.After(leaderTimeout)
	for {
		leader, deposed, err := n.election.Leader()
		if err == nil {
			res, sent, sendErr := n.send(deposed, r, leader.Address)
			if sendErr == nil {
				return res, nil
			}
			err = fmt.Errorf("leader %s at %s: %w", leader.Name, leader.Address, sendErr)
			if sent && r.Method != http.MethodGet {
				return nil, fmt.Errorf("%w; %w", err, rest.ErrWriteSent)
			}
		} else if !errors.Is(err, lease.ErrNoLeader) {
			return nil, err
		}
		select {
		case <-r.Context().Done():
			return nil, err
		case <-timeout:
			return nil, err
		case <-time.After(retryInterval):
		}
	}
}

var errDeposed = errors.New("it is no longer the leader")

// send makes one attempt. sent reports whether there was a connection to write r to.
func (n *Network) send(deposed context.Context, r *http.Request, address string) (res *http.Response, sent bool, err error) {
	ctx, cancel := context.WithCancelCause(r.Context())
	stop := context.AfterFunc(deposed, func() { cancel(errDeposed) })
	context.AfterFunc(ctx, func() { stop() })
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { sent = true }}
	r = r.Clone(httptrace.WithClientTrace(ctx, trace))
	r.URL.Scheme, r.URL.Host = "https", address
	if r.Body != nil {
		r.Body = io.NopCloser(r.Body) // keep the body open for the next attempt
	}
	res, err = n.transport.RoundTrip(r)
	if err != nil {
		cancel(nil)
		return nil, sent, err
	}
	if ctx.Err() != nil {
		// Canceling sends a TLS alert before it closes the socket. The transport can therefore return
		// what the handler sent in reaction, which may be an empty 200.
		_ = res.Body.Close()
		return nil, sent, context.Cause(ctx)
	}
	if res.StatusCode == http.StatusSwitchingProtocols {
		upgraded := res.Body
		context.AfterFunc(ctx, func() { _ = upgraded.Close() }) // The transport does not close an upgraded connection.
	}
	return res, sent, nil
}

// Get decodes the leader's JSON response to a GET of path. ctx must be canceled afterward.
func (n *Network) Get(ctx context.Context, path string, v any) error {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, path, nil)
	if err != nil {
		return err
	}
	res, err := n.RoundTrip(r)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusOK {
		return fmt.Errorf("the leader responded with %s", res.Status)
	}
	if err := json.NewDecoder(res.Body).Decode(v); err != nil {
		return fmt.Errorf("decode the leader's response to %s: %w", path, err)
	}
	return nil
}

// Advertise returns the host:port at which other machines reach a listener. configured may omit the
// port. If it is empty and the listener accepts any address, the machine's first global unicast address
// is used.
func Advertise(configured string, listener net.Addr) (string, error) {
	bound, err := netip.ParseAddrPort(listener.String())
	if err != nil {
		return "", fmt.Errorf("parse listen address: %w", err)
	}
	host, port, err := net.SplitHostPort(configured)
	if err != nil {
		host = strings.Trim(configured, "[]")
	}
	if host == "" {
		host = bound.Addr().String()
		if bound.Addr().IsUnspecified() {
			host = firstAddress()
		}
	}
	port = cmp.Or(port, fmt.Sprint(bound.Port()))
	ip, ipErr := netip.ParseAddr(host)
	malformedName := ipErr != nil && strings.ContainsAny(host, ":/ ")
	_, portErr := strconv.ParseUint(port, 10, 16)
	if portErr != nil || ip.IsUnspecified() || malformedName {
		return "", fmt.Errorf("%q is not a HOST or HOST:PORT that other replicas can connect to", configured)
	}
	return net.JoinHostPort(host, port), nil
}

func firstAddress() string {
	addresses, _ := net.InterfaceAddrs()
	for _, a := range addresses {
		if prefix, err := netip.ParsePrefix(a.String()); err == nil && prefix.Addr().IsGlobalUnicast() {
			return prefix.Addr().String()
		}
	}
	return "127.0.0.1"
}
