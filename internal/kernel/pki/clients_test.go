package pki

import (
	"crypto/tls"
	"crypto/x509"
	"io"
	"net"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/atomicfile"
)

func required[V any](v V, err error) V {
	if err != nil {
		panic(err)
	}
	return v
}

// rotating is a host with two CAs, of which it trusts both at first.
type rotating struct {
	*Credentials
	t        *testing.T
	old, new *CA
}

func newRotating(t *testing.T) *rotating {
	r := &rotating{t: t, old: required(NewCA("old", time.Now())), new: required(NewCA("new", time.Now()))}
	dir := t.TempDir()
	pair := required(r.new.Issue(Subject{Name: "h1", Role: Node, Hosts: []string{"127.0.0.1"}}, time.Now()))
	if err := writePair(dir, "h1", pair); err != nil {
		t.Fatal(err)
	}
	files := Files{filepath.Join(dir, "h1.crt"), filepath.Join(dir, "h1.key"), filepath.Join(dir, "ca.crt")}
	r.write(files.CA, Bundle{r.old.X509(), r.new.X509()})
	r.Credentials = required(Load(files))
	return r
}

func (r *rotating) write(path string, b Bundle) {
	if err := atomicfile.Write(path, b.PEM(), 0o600); err != nil {
		r.t.Fatal(err)
	}
}

func (r *rotating) dropOld() State {
	r.write(r.files.CA, Bundle{r.new.X509()})
	return r.Reload()
}

// echo serves config, and returns its address.
func (r *rotating) echo(config *tls.Config) string {
	l := required(tls.Listen("tcp", "127.0.0.1:0", config))
	var running sync.WaitGroup
	running.Go(func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			running.Go(func() {
				_, _ = io.Copy(conn, conn)
				_ = conn.Close()
			})
		}
	})
	r.t.Cleanup(func() {
		_ = l.Close()
		running.Wait()
	})
	return l.Addr().String()
}

func (r *rotating) client(ca *CA, role Role, key []byte) *tls.Config {
	certificate := required(ca.Sign(&required(parseKey(key)).PublicKey, Subject{Name: "atlas", Role: role}, time.Now()))
	return &tls.Config{
		MinVersion: tls.VersionTLS13, RootCAs: r.new.Pool(), ClientSessionCache: tls.NewLRUClientSessionCache(1),
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return new(required(tls.X509KeyPair(certificate, key))), nil
		},
	}
}

// dial returns a connection, and whether the host has accepted it.
func (r *rotating) dial(address string, config *tls.Config) (net.Conn, bool) {
	conn, err := tls.Dial("tcp", address, config)
	if err != nil {
		return nil, false
	}
	r.t.Cleanup(func() { _ = conn.Close() })
	return conn, echoes(conn)
}

func echoes(conn net.Conn) bool {
	_, _ = conn.Write([]byte("x")) // the read fails too
	_, err := conn.Read(make([]byte, 1))
	return err == nil
}

func TestRemovingACAClosesItsConnections(t *testing.T) {
	r := newRotating(t)
	address := r.echo(r.Server(NamedAtlas("atlas")))
	key := required(NewKey())
	thief := r.client(r.old, Atlas, required(NewKey()))
	stolen, stolenOK := r.dial(address, thief)
	console, consoleOK := r.dial(address, r.client(r.old, Atlas, key))
	poll, pollOK := r.dial(address, r.client(r.new, Atlas, key))
	if !stolenOK || !consoleOK || !pollOK {
		t.Fatalf("accepted: %t, %t, %t", stolenOK, consoleOK, pollOK)
	}
	s := r.dropOld()
	if want := Fingerprint(r.new.X509()); s.Issuer != want || !slices.Equal(s.Trusted, []string{want}) || s.Lingering != 0 {
		t.Errorf("state = %+v", s)
	}
	if echoes(stolen) {
		t.Error("a connection of the old CA stayed open")
	}
	if _, ok := r.dial(address, thief); ok {
		t.Error("a session of the old CA was resumed")
	}
	if !echoes(console) || !echoes(poll) {
		t.Error("a connection was closed although the new CA has certified its key")
	}
}

func TestPeerConnectionsLinger(t *testing.T) {
	r := newRotating(t)
	address := r.echo(r.PeerServer())
	transfer, _ := r.dial(address, r.client(r.old, Node, required(NewKey())))
	later, _ := r.dial(address, r.client(r.new, Node, required(NewKey())))
	if s := r.dropOld(); s.Lingering != 1 || !echoes(transfer) {
		t.Errorf("the transfer was closed or not counted: %+v", s)
	}
	if _, ok := r.dial(address, r.client(r.old, Node, required(NewKey()))); ok {
		t.Error("a new connection of the old CA was accepted")
	}
	r.CloseLingering()
	if echoes(transfer) || !echoes(later) || r.Reload().Lingering != 0 {
		t.Error("CloseLingering must close the old connection, and only that")
	}
}

func TestLineage(t *testing.T) {
	var cas []*CA
	for _, name := range []string{"a", "b", "c"} {
		cas = append(cas, required(NewCA(name, time.Now())))
	}
	a, b, c := cas[0], cas[1], cas[2]
	leaf := required(a.Issue(Subject{Name: "h1", Role: Node}, time.Now())).Certificate
	data := slices.Concat(leaf, a.Certificate(), required(a.Endorse(b)), required(b.Endorse(c)))
	endorsements := required(ParseBundle(data))
	all := Bundle{a.X509(), b.X509(), c.X509()}.Fingerprints()
	for i, ca := range cas {
		if got := endorsements.Lineage(ca.X509()).Fingerprints(); !slices.Equal(got, all[i:]) {
			t.Errorf("lineage of CA %d = %v, want %v", i, got, all[i:])
		}
	}
	if got := append(endorsements, required(ParseCertificate(required(c.Endorse(a))))).Lineage(a.X509()); len(got) != 3 {
		t.Errorf("a cycle has %d elements", len(got))
	}
	fromB := required(ParseCertificate(required(b.Issue(Subject{Name: "h1", Role: Node}, time.Now())).Certificate))
	if _, err := fromB.Verify(x509.VerifyOptions{Roots: a.Pool(), Intermediates: endorsements.Pool()}); err == nil {
		t.Error("an endorsement served as an intermediate CA")
	}
}
