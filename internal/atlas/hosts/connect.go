package hosts

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"sync"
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
	// maxClients bounds the clients that are kept for removed hosts, former addresses and former CAs.
	maxClients = 10_000
)

// Connector makes mutual TLS connections to hosts. It is safe for concurrent use.
type Connector struct {
	// Dial opens a TCP connection. Tests may replace it before the first connection.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)

	ca *CA
	// key returns the key of all client certificates. It is never stored, and outlasts a rotation of the CA, so that
	// hosts can tell the server's open connections, such as consoles, from those of a thief of the old CA.
	key func() (*ecdsa.PrivateKey, error)

	mu      sync.Mutex
	clients *simplelru.LRU[clientKey, *http.Client]
}

// clientKey includes the stage of the CA, so that each phase of a rotation uses new connections.
type clientKey struct {
	identity
	stage string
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
	clients, _ := simplelru.NewLRU(maxClients, func(_ clientKey, c *http.Client) { c.CloseIdleConnections() })
	key := sync.OnceValues(func() (*ecdsa.PrivateKey, error) { return ecdsa.GenerateKey(elliptic.P256(), rand.Reader) })
	return &Connector{Dial: new(net.Dialer).DialContext, ca: ca, key: key, clients: clients}
}

// Connect is an [atlas.Connect]. The clients for a host share their connections, which use HTTP/1.1
// so that they can carry a console.
func (c *Connector) Connect(host *atlas.Host) *metal.Client {
	id := identityOf(host)
	key := clientKey{identity: id}
	if a := c.ca.loaded.Load(); a != nil {
		key.stage = a.stage
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	client, ok := c.clients.Get(key)
	if !ok {
		client = &http.Client{
			Transport: &http.Transport{
				DialTLSContext:  func(ctx context.Context, _, _ string) (net.Conn, error) { return c.dial(ctx, id) },
				IdleConnTimeout: idleTimeout, MaxIdleConnsPerHost: 4, DisableCompression: true,
			},
			CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		}
		c.clients.Add(key, client)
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
	a, err := c.ca.load(ctx)
	if err != nil {
		return nil, err
	}
	raw, err := c.Dial(ctx, "tcp", id.address.String())
	if err != nil {
		return nil, err // it names the operation and the address
	}
	conn := tls.Client(raw, &tls.Config{
		MinVersion: tls.VersionTLS13, RootCAs: a.bundle.Pool(), ServerName: id.address.Addr().String(),
		GetClientCertificate: func(request *tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return c.clientCertificate(a.issuerFor(request))
		},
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

// issuerFor returns the newest CA that the host accepts. If it accepts none, the handshake is going to fail.
func (a *authorities) issuerFor(request *tls.CertificateRequestInfo) *pki.CA {
	for _, ca := range slices.Backward(a.trusted) {
		if slices.ContainsFunc(request.AcceptableCAs, func(name []byte) bool { return slices.Equal(name, ca.X509().RawSubject) }) {
			return ca
		}
	}
	return a.signer
}

// clientCertificate issues the server's certificate for one connection. The present is in the middle of its
// validity, so that it does not matter whether the host's clock is ahead or behind.
func (c *Connector) clientCertificate(ca *pki.CA) (*tls.Certificate, error) {
	key, err := c.key()
	if err != nil {
		return nil, fmt.Errorf("generate the client key: %w", err)
	}
	signed, err := ca.Sign(&key.PublicKey, pki.Subject{Name: clientName, Role: pki.Atlas}, time.Now().Add(-pki.CertificateValidity/2))
	if err != nil {
		return nil, fmt.Errorf("issue the client certificate: %w", err)
	}
	leaf, err := pki.ParseCertificate(signed)
	if err != nil {
		return nil, fmt.Errorf("parse the client certificate: %w", err)
	}
	return &tls.Certificate{Certificate: [][]byte{leaf.Raw}, PrivateKey: key, Leaf: leaf}, nil
}
