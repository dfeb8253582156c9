package pki

import (
	"bytes"
	"crypto/x509"
	"errors"
	"net"
	"slices"
	"syscall"
	"time"
)

// client is an open connection that a listener has authenticated.
type client struct {
	conn        net.Conn
	certificate *x509.Certificate
	// authorities has each CA that is known to have certified the client's name and key.
	authorities Bundle
	// mayLinger is set if the connection outlasts the trust in its CA. See [Credentials.PeerServer].
	mayLinger bool
}

// isClosed reports whether the connection has been closed, without touching its data or deadlines.
func (c *client) isClosed() bool {
	socket, ok := c.conn.(syscall.Conn)
	if !ok {
		return true // its end cannot be observed, so it would be tracked forever
	}
	raw, err := socket.SyscallConn()
	return err != nil || raw.Control(func(uintptr) {}) != nil
}

func (c *client) isTrusted(trusted Bundle) bool {
	return slices.ContainsFunc(c.authorities, trusted.Has)
}

// track records a connection whose client has presented chains. It fails if their CA has been removed
// since the handshake began, or since the session that it resumes.
//
// The CA also vouches for the open connections that have the same name and key. A client that keeps its
// key when it changes to a new CA therefore keeps its connections.
func (c *Credentials) track(conn net.Conn, chains [][]*x509.Certificate, mayLinger bool) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	i := slices.IndexFunc(chains, func(chain []*x509.Certificate) bool { return c.trusted.Has(chain[len(chain)-1]) })
	if i < 0 {
		return errors.New("the CA of the client certificate is no longer trusted")
	}
	leaf, ca := chains[i][0], chains[i][len(chains[i])-1]
	c.clients = append(slices.DeleteFunc(c.clients, (*client).isClosed), &client{conn: conn, certificate: leaf, mayLinger: mayLinger})
	for _, open := range c.clients {
		sameName := bytes.Equal(open.certificate.RawSubject, leaf.RawSubject)
		sameKey := bytes.Equal(open.certificate.RawSubjectPublicKeyInfo, leaf.RawSubjectPublicKeyInfo)
		if sameName && sameKey && !slices.ContainsFunc(open.authorities, ca.Equal) {
			open.authorities = append(open.authorities, ca)
		}
	}
	return nil
}

// closeUntrusted closes the connections that no trusted CA vouches for. The caller holds the mutex.
func (c *Credentials) closeUntrusted(evenLingering bool) {
	for _, open := range c.clients {
		spared := open.mayLinger && !evenLingering
		if !spared && !open.isTrusted(c.trusted) {
			_ = open.conn.Close() // it may be closed already
		}
	}
}

// CloseLingering closes the connections that [State].Lingering counts.
func (c *Credentials) CloseLingering() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closeUntrusted(true)
}

// State describes the credentials in use.
type State struct {
	// Trusted has the fingerprints of the CAs. Issuer is the one that has signed the certificate, or "".
	Trusted []string
	Issuer  string
	// ExpiresAt is when the certificate expires.
	ExpiresAt time.Time
	// Lingering counts the open connections of a [Credentials.PeerServer] whose CA is no longer trusted.
	Lingering int
}

// Reload applies any change to the files now, rather than at the next connection, and returns the result.
func (c *Credentials) Reload() State {
	c.mu.Lock()
	defer c.mu.Unlock()
	_ = c.refresh() // the previous credentials stay in use, and are the ones to describe
	s := State{Trusted: c.trusted.Fingerprints(), Issuer: c.issuer, ExpiresAt: c.tls.Leaf.NotAfter}
	c.clients = slices.DeleteFunc(c.clients, (*client).isClosed)
	for _, open := range c.clients {
		if !open.isTrusted(c.trusted) {
			s.Lingering++
		}
	}
	return s
}
