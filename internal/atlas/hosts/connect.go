package hosts

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/pki"
)

const (
	// clientName is the common name that hosts require of the server's client certificate.
	clientName  = "atlas"
	dialTimeout = 5 * time.Second
	// idleTimeout is shorter than metald's, so that a request is never sent on a connection that
	// metald is about to close.
	idleTimeout = time.Minute
	// maxClients bounds the clients that are kept for removed hosts and former addresses.
	maxClients = 10_000
)

// Connector makes mutual TLS connections to hosts. It is safe for concurrent use.
type Connector struct {
	// Dial opens a TCP connection. Tests may replace it before the first connection.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)

	ca          *CA
	certificate atomic.Pointer[tls.Certificate]

	mu      sync.Mutex
	clients *simplelru.LRU[identity, *http.Client]
}

// identity is a host's address, and the name and key that its certificate must have.
type identity struct {
	name, fingerprint string
	address           netip.AddrPort
}

func identityOf(host *atlas.Host) identity {
	return identity{host.Name, host.Status.Certificate.Fingerprint, apiAddress(host.Status.Registration)}
}

func apiAddress(r atlasv1.Registration) netip.AddrPort {
	return netip.AddrPortFrom(r.Address, uint16(r.APIPort))
}

// NewConnector returns a Connector whose client certificate ca issues and renews.
func NewConnector(ca *CA) *Connector {
	// NewLRU fails only for a size below 1.
	clients, _ := simplelru.NewLRU(maxClients, func(_ identity, c *http.Client) { c.CloseIdleConnections() })
	return &Connector{Dial: new(net.Dialer).DialContext, ca: ca, clients: clients}
}

// Connect is an [atlas.Connect]. The clients for a host share their connections, which use HTTP/1.1
// so that they can carry a console.
func (c *Connector) Connect(host *atlas.Host) *metal.Client {
	id := identityOf(host)
	c.mu.Lock()
	defer c.mu.Unlock()
	client, ok := c.clients.Get(id)
	if !ok {
		client = &http.Client{
			Transport: &http.Transport{
				DialTLSContext:  func(ctx context.Context, _, _ string) (net.Conn, error) { return c.dial(ctx, id) },
				IdleConnTimeout: idleTimeout, MaxIdleConnsPerHost: 4, DisableCompression: true,
			},
			CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		}
		c.clients.Add(id, client)
	}
	return metal.New("https://"+id.address.String(), client)
}

// Close closes the idle connections.
func (c *Connector) Close() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.clients.Purge()
	return nil
}

func (c *Connector) dial(ctx context.Context, id identity) (net.Conn, error) {
	// The transport does not apply a request's deadline to its dial.
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	ca, err := c.ca.load(ctx)
	if err != nil {
		return nil, err
	}
	certificate, err := c.clientCertificate(ca)
	if err != nil {
		return nil, err
	}
	raw, err := c.Dial(ctx, "tcp", id.address.String())
	if err != nil {
		return nil, err // it names the operation and the address
	}
	conn := tls.Client(raw, &tls.Config{
		MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{*certificate}, RootCAs: ca.Pool(), ServerName: id.address.Addr().String(),
		VerifyConnection: func(s tls.ConnectionState) error {
			if err := id.verify(s.PeerCertificates[0]); err != nil {
				return &tls.CertificateVerificationError{UnverifiedCertificates: s.PeerCertificates, Err: err}
			}
			return nil
		},
	})
	if err := conn.HandshakeContext(ctx); err != nil {
		_ = raw.Close()
		return nil, fmt.Errorf("TLS handshake: %w", err)
	}
	return conn, nil
}

// verify checks that c has the host's role, name and key. The caller has already verified its chain.
func (id identity) verify(c *x509.Certificate) error {
	if !pki.HasRole(c, pki.Node) || c.Subject.CommonName != id.name {
		return fmt.Errorf("the certificate belongs to %q, not to host %q", c.Subject, id.name)
	}
	if pki.Fingerprint(c) != id.fingerprint {
		return fmt.Errorf("the certificate is not for the key that host %q joined with", id.name)
	}
	return nil
}

// clientCertificate returns the server's certificate, which it replaces halfway through its life.
func (c *Connector) clientCertificate(ca *pki.CA) (*tls.Certificate, error) {
	now := time.Now()
	// Also replace a certificate that is not valid yet: it was issued while the clock was ahead.
	if old := c.certificate.Load(); old != nil && now.After(old.Leaf.NotBefore) && old.Leaf.NotAfter.Sub(now) > pki.CertificateValidity/2 {
		return old, nil
	}
	pair, err := ca.Issue(pki.Subject{Name: clientName, Role: pki.Atlas}, now)
	if err != nil {
		return nil, fmt.Errorf("issue the client certificate: %w", err)
	}
	certificate, err := tls.X509KeyPair(pair.Certificate, pair.Key)
	if err != nil {
		return nil, fmt.Errorf("load the client certificate: %w", err)
	}
	c.certificate.Store(&certificate)
	return &certificate, nil
}
