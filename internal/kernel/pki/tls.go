package pki

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"sync"
	"syscall"
	"time"
)

// Files holds the paths of a certificate, its key and the CA that verifies peers.
type Files struct{ Certificate, Key, CA string }

// Credentials are mutual TLS credentials that are reloaded when their [Files] change. Removing a CA from
// them also closes the connections that their listeners have accepted on its authority.
type Credentials struct {
	files Files

	mu   sync.Mutex
	seen [3]stamp
	tls  tls.Certificate
	pool *x509.CertPool
	// trusted has the CAs in pool. issuer is the fingerprint of the one that has signed the certificate, or "".
	trusted Bundle
	issuer  string
	clients []*client
}

// stamp detects changes to a file.
type stamp struct {
	modified time.Time
	size     int64
	// inode changes if a symbolic link is pointed to another file with the same time and size.
	inode uint64
}

func stampOf(info os.FileInfo) stamp {
	return stamp{info.ModTime(), info.Size(), info.Sys().(*syscall.Stat_t).Ino}
}

// Load reads the files. It fails if one is missing or malformed, or the key does not match.
func Load(f Files) (*Credentials, error) {
	c := &Credentials{files: f}
	if err := c.refresh(); err != nil {
		return nil, err
	}
	return c, nil
}

// refresh reloads the files if any has changed. On error it keeps the previous credentials.
func (c *Credentials) refresh() error {
	var stamps [3]stamp
	for i, path := range []string{c.files.Certificate, c.files.Key, c.files.CA} {
		info, err := os.Stat(path)
		if err != nil {
			return err
		}
		stamps[i] = stampOf(info)
	}
	if stamps == c.seen {
		return nil
	}
	pair, err := tls.LoadX509KeyPair(c.files.Certificate, c.files.Key)
	if err != nil {
		return fmt.Errorf("read the certificate %s: %w", c.files.Certificate, err)
	}
	ca, err := os.ReadFile(c.files.CA)
	if err != nil {
		return fmt.Errorf("read CA: %w", err)
	}
	trusted, err := ParseBundle(ca)
	if err != nil {
		return fmt.Errorf("read CA %s: %w", c.files.CA, err)
	}
	if len(trusted) == 0 {
		return fmt.Errorf("read CA %s: no PEM certificate found", c.files.CA)
	}
	c.tls = pair
	c.trusted = trusted
	c.pool = trusted.Pool()
	c.issuer = ""
	if issuer := trusted.IssuerOf(pair.Leaf); issuer != nil {
		c.issuer = Fingerprint(issuer)
	}
	c.seen = stamps
	c.closeUntrusted(false)
	return nil
}

func (c *Credentials) current() (tls.Certificate, *x509.CertPool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	_ = c.refresh() // the files may be mid-rotation; the next connection retries
	return c.tls, c.pool
}

// Server returns a TLS 1.3 configuration that requires a client certificate signed by the CA and
// accepted by admit.
func (c *Credentials) Server(admit func(*x509.Certificate) error) *tls.Config {
	return c.server(admit, false)
}

// PeerServer is like Server with [AnyNode], but removing a CA leaves the open connections alone, so that a
// migration can finish. [Credentials.CloseLingering] closes them.
func (c *Credentials) PeerServer() *tls.Config { return c.server(AnyNode, true) }

func (c *Credentials) server(admit func(*x509.Certificate) error, mayLinger bool) *tls.Config {
	config := func(conn net.Conn) *tls.Config {
		pair, pool := c.current()
		return &tls.Config{
			MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{pair},
			ClientAuth: tls.RequireAndVerifyClientCert, ClientCAs: pool, NextProtos: []string{"h2", "http/1.1"},
			// Unlike VerifyPeerCertificate, this also runs for resumed sessions.
			VerifyConnection: func(s tls.ConnectionState) error {
				if len(s.VerifiedChains) == 0 {
					return errors.New("client certificate required")
				}
				if err := admit(s.PeerCertificates[0]); err != nil {
					return err
				}
				return c.track(conn, s.VerifiedChains, mayLinger)
			},
		}
	}
	base := config(nil)
	base.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) { return config(hello.Conn), nil }
	return base
}

// Client returns a mutual TLS 1.3 configuration for connecting to serverName.
func (c *Credentials) Client(serverName string) *tls.Config {
	pair, pool := c.current()
	return &tls.Config{MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{pair}, RootCAs: pool, ServerName: serverName}
}

// NamedAtlas admits only the Atlas controller with the given common name.
func NamedAtlas(name string) func(*x509.Certificate) error {
	return func(c *x509.Certificate) error {
		if !HasRole(c, Atlas) || c.Subject.CommonName != name {
			return fmt.Errorf("certificate does not belong to controller %q", name)
		}
		return nil
	}
}

// AnyNode admits every host of the region.
func AnyNode(c *x509.Certificate) error {
	if !HasRole(c, Node) {
		return errors.New("certificate does not belong to a host")
	}
	return nil
}
