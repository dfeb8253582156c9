package hosts

import (
	"bytes"
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/memnet"
)

func TestCAIsSealedAndStable(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		first := must(f.ca.load(t.Context())).signer
		sealed := must(NewCA(f.Store, f.root).create(t.Context())) // as if it had lost a race
		if again := must(NewCA(f.Store, f.root).load(t.Context())).signer; !bytes.Equal(again.Certificate(), first.Certificate()) {
			t.Error("the CA was replaced")
		}
		f.View(func(r store.Reader) error {
			stored, err := r.Blob(caBlob)
			if !bytes.Equal(stored, sealed) || bytes.Contains(stored, []byte("Certificate")) {
				t.Errorf("stored CA: %q", stored)
			}
			return err
		})
	})
}

func TestConnect(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		m := f.machine("h1")
		joined := pki.Pair{Certificate: []byte(f.admit(m).Certificate), Key: m.key}
		ca, address := must(f.ca.load(t.Context())).signer, m.Registration.Address.String()
		var (
			network memnet.Network
			serving atomic.Pointer[tls.Certificate]
			dials   atomic.Int64
		)
		server := &http.Server{Handler: m, ErrorLog: slog.NewLogLogger(slog.DiscardHandler, slog.LevelInfo), ReadHeaderTimeout: time.Minute}
		listener := tls.NewListener(must(network.Listen("tcp", apiAddress(m.Registration).String())), &tls.Config{
			MinVersion: tls.VersionTLS13, ClientAuth: tls.RequireAndVerifyClientCert, ClientCAs: ca.Pool(), NextProtos: []string{"h2", "http/1.1"},
			GetCertificate:   func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return serving.Load(), nil },
			VerifyConnection: func(s tls.ConnectionState) error { return pki.NamedAtlas("atlas")(s.PeerCertificates[0]) },
		})
		go func() { _ = server.Serve(listener) }()
		defer func() { _ = server.Close() }()
		c := NewConnector(NewCA(f.Store, f.root))
		defer func() { _ = c.Close() }()
		c.Dial = func(ctx context.Context, _, address string) (net.Conn, error) {
			dials.Add(1)
			return network.Dial(ctx, "tcp", address)
		}
		call := func(p pki.Pair) error {
			serving.Store(new(must(tls.X509KeyPair(p.Certificate, p.Key))))
			return c.Connect(f.host("h1")).Health(t.Context())
		}

		key := must(pki.ParseCSR([]byte(m.csr()))).PublicKey
		sign := func(ca *pki.CA, name string, role pki.Role) pki.Pair {
			return pki.Pair{Certificate: must(ca.Sign(key, pki.Subject{Name: name, Role: role, Hosts: []string{address}}, time.Now())), Key: m.key}
		}
		longAgo := time.Now().Add(-pki.CertificateValidity - time.Hour)
		for _, impostor := range []struct {
			pair pki.Pair
			want string
		}{
			{sign(must(pki.NewCA("other", time.Now())), "h1", pki.Node), "unknown authority"},
			{pki.Pair{Certificate: must(ca.Sign(key, pki.Subject{Name: "h1", Role: pki.Node, Hosts: []string{address}}, longAgo)), Key: m.key}, "expired"},
			{sign(ca, "h2", pki.Node), `not to host "h1"`},
			{sign(ca, "h1", pki.Atlas), `not to host "h1"`},
			{must(ca.Issue(pki.Subject{Name: "h1", Role: pki.Node, Hosts: []string{address}}, time.Now())), "joined with"},
		} {
			err := call(impostor.pair)
			if err == nil {
				t.Fatalf("accepted an impostor, want %q", impostor.want)
			}
			var status atlasv1.HostStatus
			if failed(err)(&status); status.Conditions[0].Reason != reasonUntrusted || !strings.Contains(status.Conditions[0].Message, impostor.want) {
				t.Errorf("got %+v, want %q", status.Conditions, impostor.want)
			}
		}

		dials.Store(0)
		for range 3 {
			if err := call(joined); err != nil || dials.Load() != 1 {
				t.Fatalf("after %d dials: %v", dials.Load(), err)
			}
			pass(pollInterval)
		}

		// Once the server has dropped a CA, it refuses that CA even where it has an open connection.
		must(c.ca.edit(t.Context(), func(_ store.Reader, a *authorities) (err error) {
			_, a.Pair, err = generateCA()
			return err
		}))
		if err := call(joined); !isUntrusted(err) {
			t.Errorf("with a certificate of the old CA: %v", err)
		}
	})
}
