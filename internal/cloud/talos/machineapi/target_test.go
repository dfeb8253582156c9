package machineapi

import (
	"crypto/tls"
	"crypto/x509"
	"net"
	"sync"
	"testing"
	"time"

	sidero "github.com/siderolabs/crypto/x509"
	"github.com/siderolabs/talos/pkg/machinery/config/generate/secrets"
	"google.golang.org/grpc"
	grpccredentials "google.golang.org/grpc/credentials"

	"freehold.dev/freehold/internal/cloud/talos"
)

var clusters = sync.OnceValues(func() (pair [2]*talos.Secrets, err error) {
	for i := range pair {
		// The old contract avoids generating an RSA key.
		if pair[i], err = talos.NewSecrets("v1.6"); err != nil {
			return pair, err
		}
	}
	return pair, nil
})

func credentialsOf(t *testing.T, s *talos.Secrets) Credentials {
	t.Helper()
	ca, cert, key, err := s.ClientCredentials(time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	return Credentials{CA: ca, Certificate: cert, Key: key}
}

// serverOf returns the TLS config of a cluster member, which requires a client certificate.
func serverOf(t *testing.T, s *talos.Secrets, notBefore time.Time) *tls.Config {
	t.Helper()
	ca, err := sidero.NewCertificateAuthorityFromCertificateAndKey(s.Bundle().Certs.OS)
	if err != nil {
		t.Fatal(err)
	}
	pair, err := sidero.NewKeyPair(ca, sidero.IPAddresses([]net.IP{net.IPv4(127, 0, 0, 1)}), sidero.NotBefore(notBefore), sidero.NotAfter(notBefore.Add(time.Hour)))
	if err != nil {
		t.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(s.TalosCA())
	return &tls.Config{Certificates: []tls.Certificate{*pair.Certificate}, ClientAuth: tls.RequireAndVerifyClientCert, ClientCAs: roots}
}

func maintenanceServer(t *testing.T) *tls.Config {
	t.Helper()
	ca, err := secrets.NewTalosCA(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	cert, err := tls.X509KeyPair(ca.CrtPEM, ca.KeyPEM)
	if err != nil {
		t.Fatal(err)
	}
	return &tls.Config{Certificates: []tls.Certificate{cert}}
}

func serveGRPC(t *testing.T, config *tls.Config) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer(grpc.Creds(grpccredentials.NewTLS(config)))
	go func() { _ = s.Serve(l) }()
	t.Cleanup(s.Stop)
	return l.Addr().String()
}

func TestProbe(t *testing.T) {
	pair, err := clusters()
	if err != nil {
		t.Fatal(err)
	}
	creds := credentialsOf(t, pair[0])
	old := func(c *tls.Config) *tls.Config {
		c = c.Clone()
		c.MaxVersion = tls.VersionTLS12
		return c
	}
	for name, c := range map[string]struct {
		server *tls.Config
		want   machineMode
	}{
		"member":               {serverOf(t, pair[0], time.Now()), modeMember},
		"member, TLS 1.2":      {old(serverOf(t, pair[0], time.Now())), modeMember},
		"member, wrong clock":  {serverOf(t, pair[0], time.Now().Add(-30*24*time.Hour)), modeMember},
		"foreign":              {serverOf(t, pair[1], time.Now()), modeForeign},
		"foreign, TLS 1.2":     {old(serverOf(t, pair[1], time.Now())), modeForeign},
		"maintenance":          {maintenanceServer(t), modeMaintenance},
		"maintenance, TLS 1.2": {old(maintenanceServer(t)), modeMaintenance},
	} {
		t.Run(name, func(t *testing.T) {
			target, err := TCP().Target(serveGRPC(t, c.server), "", creds)
			if err != nil {
				t.Fatal(err)
			}
			got, err := target.probe(t.Context(), target.Endpoint())
			if err != nil || got != c.want {
				t.Errorf("got %v, %v; want %v", got, err, c.want)
			}
		})
	}
}

func TestProbeUnreachable(t *testing.T) {
	pair, err := clusters()
	if err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			_, _ = c.Write([]byte("SSH-2.0-OpenSSH_9.2\r\n"))
			c.Close()
		}
	}()
	closed, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	closed.Close()
	for name, address := range map[string]string{"another service": l.Addr().String(), "closed port": closed.Addr().String()} {
		target, err := TCP().Target(address, "", credentialsOf(t, pair[0]))
		if err != nil {
			t.Fatal(err)
		}
		if got, err := target.probe(t.Context(), target.Endpoint()); err == nil {
			t.Errorf("%s: probed as %v, want an error", name, got)
		}
	}
}

func TestWithPort(t *testing.T) {
	for in, want := range map[string]string{
		"10.0.0.1": "10.0.0.1:50000", "10.0.0.1:443": "10.0.0.1:443", "node": "node:50000", "node:1": "node:1",
		"fd00::1": "[fd00::1]:50000", "[fd00::1]": "[fd00::1]:50000", "[fd00::1]:7": "[fd00::1]:7",
	} {
		if got := withPort(in); got != want {
			t.Errorf("%s: %s, want %s", in, got, want)
		}
	}
}

func TestOnlyAnotherHostIsIndirect(t *testing.T) {
	pair, err := clusters()
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		node, endpoint string
		indirect       bool
	}{{"10.0.0.1", "", false}, {"10.0.0.1", "10.0.0.1:50000", false}, {"10.0.0.1:50000", "10.0.0.1", false}, {"10.0.0.1", "10.0.0.2", true}} {
		target, err := TCP().Target(c.node, c.endpoint, credentialsOf(t, pair[0]))
		if err != nil || target.Indirect() != c.indirect {
			t.Errorf("%+v: %v, %v", c, target.Indirect(), err)
		}
	}
}
