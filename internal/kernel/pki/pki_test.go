package pki

import (
	"crypto/tls"
	"crypto/x509"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"
)

func region(t *testing.T, now time.Time) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "pki")
	err := EnsureDir(path, now, map[string]Subject{
		"atlas": {Name: "atlas", Role: Atlas},
		"node":  {Name: "host-1", Role: Node, Hosts: []string{"127.0.0.1", "localhost"}},
	})
	if err != nil {
		t.Fatal(err)
	}
	return path
}

func load(t *testing.T, path, name, ca string) *Credentials {
	t.Helper()
	c, err := Load(Files{filepath.Join(path, name+".crt"), filepath.Join(path, name+".key"), filepath.Join(ca, "ca.crt")})
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// handshake returns the client's and the server's error.
func handshake(t *testing.T, server, client *tls.Config) (error, error) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	served := make(chan error, 1)
	go func() {
		conn, err := l.Accept()
		if err == nil {
			defer conn.Close()
			s := tls.Server(conn, server)
			if err = s.Handshake(); err == nil {
				_, err = s.Write([]byte("x"))
			}
		}
		served <- err
	}()
	conn, err := tls.Dial("tcp", l.Addr().String(), client)
	if err == nil {
		defer conn.Close()
		_, err = conn.Read(make([]byte, 1))
	}
	return err, <-served
}

func TestMutualTLS(t *testing.T) {
	now := time.Now()
	path, other := region(t, now), region(t, now)
	server := load(t, path, "node", path)
	for _, c := range []struct {
		name   string
		client *Credentials
		admit  func(*x509.Certificate) error
		want   bool
	}{
		{"the controller", load(t, path, "atlas", path), NamedAtlas("atlas"), true},
		{"another name", load(t, path, "atlas", path), NamedAtlas("atlas-2"), false},
		{"a host, as the controller", load(t, path, "node", path), NamedAtlas("host-1"), false},
		{"a host", load(t, path, "node", path), AnyNode, true},
		{"the controller, as a host", load(t, path, "atlas", path), AnyNode, false},
		{"another region's controller", load(t, other, "atlas", path), NamedAtlas("atlas"), false},
	} {
		t.Run(c.name, func(t *testing.T) {
			clientErr, serverErr := handshake(t, server.Server(c.admit), c.client.Client("localhost"))
			if got := clientErr == nil && serverErr == nil; got != c.want {
				t.Errorf("admitted = %v: client: %v, server: %v", got, clientErr, serverErr)
			}
		})
	}
	t.Run("no certificate", func(t *testing.T) {
		client := load(t, path, "atlas", path).Client("localhost")
		client.Certificates = nil
		if clientErr, serverErr := handshake(t, server.Server(AnyNode), client); clientErr == nil || serverErr == nil {
			t.Error("admitted")
		}
	})
	t.Run("TLS 1.2", func(t *testing.T) {
		client := load(t, path, "atlas", path).Client("localhost")
		client.MinVersion, client.MaxVersion = 0, tls.VersionTLS12
		if clientErr, _ := handshake(t, server.Server(NamedAtlas("atlas")), client); clientErr == nil {
			t.Error("admitted")
		}
	})
}

func TestCredentialsReload(t *testing.T) {
	now := time.Now()
	path := region(t, now)
	server, client := load(t, path, "node", path), load(t, path, "atlas", path)
	config := server.Server(NamedAtlas("atlas"))
	if err, serverErr := handshake(t, config, client.Client("localhost")); err != nil || serverErr != nil {
		t.Fatal(err, serverErr)
	}
	for _, name := range []string{"ca.crt", "ca.key"} {
		if err := os.Remove(filepath.Join(path, name)); err != nil {
			t.Fatal(err)
		}
	}
	if err := EnsureDir(path, now, map[string]Subject{
		"atlas": {Name: "atlas", Role: Atlas}, "node": {Name: "host-1", Role: Node, Hosts: []string{"localhost"}},
	}); err != nil {
		t.Fatal(err)
	}
	if err, serverErr := handshake(t, config, client.Client("localhost")); err != nil || serverErr != nil {
		t.Fatal(err, serverErr)
	}
}

func TestEnsureDirRenews(t *testing.T) {
	now := time.Now()
	path := region(t, now)
	read := func(name string) string {
		data, err := os.ReadFile(filepath.Join(path, name))
		if err != nil {
			t.Fatal(err)
		}
		return string(data)
	}
	subjects := map[string]Subject{"atlas": {Name: "atlas", Role: Atlas}}
	first, ca := read("atlas.crt"), read("ca.crt")
	if err := EnsureDir(path, now, subjects); err != nil {
		t.Fatal(err)
	}
	if read("atlas.crt") != first {
		t.Error("a current certificate was renewed")
	}
	if err := EnsureDir(path, now.Add(CertificateValidity*3/4), subjects); err != nil {
		t.Fatal(err)
	}
	if read("atlas.crt") == first {
		t.Error("an expiring certificate was not renewed")
	}
	if read("ca.crt") != ca {
		t.Error("the CA was replaced")
	}
}

func TestLoadCAErrors(t *testing.T) {
	a, err := NewCA("a", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	b, err := NewCA("b", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	pa, _ := a.PEM()
	pb, _ := b.PEM()
	leaf, err := a.Issue(Subject{Name: "n", Role: Node}, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	for name, p := range map[string]Pair{
		"wrong key": {pa.Certificate, pb.Key}, "no key": {pa.Certificate, nil}, "no certificate": {nil, pa.Key}, "a leaf": leaf,
	} {
		if _, err := LoadCA(p); err == nil {
			t.Errorf("%s: accepted", name)
		}
	}
}
