package events

import (
	"crypto/tls"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/jwt/v2"
	"github.com/nats-io/nats-server/v2/server"
	"github.com/nats-io/nkeys"

	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestRemoteStringRedacts(t *testing.T) {
	for url, want := range map[string]string{
		"nats://server:hunter2@a:4222, tls://hunter2@b:4222": "nats://a:4222,tls://b:4222",
		"server:hunter2@a:4222":                              "nats://a:4222",
		"hunter2@a":                                          "nats://a",
		"a:4222":                                             "nats://a:4222",
		"nats://server:hunter2%zz@a":                         "(not a URL)",
	} {
		if got := (&Remote{URL: url}).String(); got != want {
			t.Errorf("%s is shown as %s, want %s", url, got, want)
		}
	}
}

func TestRemoteTLSAuthentication(t *testing.T) {
	caFile, certificate := newTLSFixture(t)
	for name, c := range map[string]struct {
		login  string
		access func(t *testing.T, o *server.Options) (credentials string)
	}{
		"by a password": {"server:p@", func(_ *testing.T, o *server.Options) string {
			o.Username, o.Password = "server", "p"
			return ""
		}},
		"by a credentials file": {"", withCredentials},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			o := &server.Options{
				Host: "127.0.0.1", Port: server.RANDOM_PORT, JetStream: true, StoreDir: t.TempDir(), NoLog: true, NoSigs: true,
				TLS: true, TLSConfig: &tls.Config{Certificates: []tls.Certificate{certificate}, MinVersion: tls.VersionTLS13}, TLSTimeout: wait.Timeout.Seconds(),
			}
			credentials := c.access(t, o)
			address := serve(t, o)

			f := newFixture(t)
			f.config.Embedded = nil
			for wantErr, r := range map[string]Remote{
				"certificate": {URL: "tls://" + c.login + address, Credentials: credentials},
				"authoriz":    {URL: "tls://" + address, CA: caFile},
			} {
				if nc, err := r.connect(t.Context()); err == nil || !strings.Contains(strings.ToLower(err.Error()), wantErr) {
					t.Errorf("want an error containing %q, got %v", wantErr, err)
					if nc != nil {
						nc.Close()
					}
				}
			}
			for _, scheme := range []string{"tls://", "nats://"} {
				f.config.Remote = &Remote{URL: scheme + c.login + address, Credentials: credentials, CA: caFile}
				f.touch("tenant", "a", "b")
				f.start()
				nc, err := f.config.Remote.connect(t.Context())
				if err != nil {
					t.Fatal(err)
				}
				f.expectMatchesLog(f.follow(nc))
				nc.Close()
				f.stop()
			}
		})
	}
}

// newTLSFixture returns the path of a CA certificate, and a loopback certificate signed by it.
func newTLSFixture(t *testing.T) (caFile string, _ tls.Certificate) {
	t.Helper()
	a, err := pki.NewCA("test CA", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	own, err := a.PEM()
	if err != nil {
		t.Fatal(err)
	}
	caFile = filepath.Join(t.TempDir(), "ca.pem")
	if err := os.WriteFile(caFile, own.Certificate, 0o600); err != nil {
		t.Fatal(err)
	}
	pair, err := a.Issue(pki.Subject{Name: "nats", Role: "server", Hosts: []string{"127.0.0.1"}}, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	certificate, err := tls.X509KeyPair(pair.Certificate, pair.Key)
	if err != nil {
		t.Fatal(err)
	}
	return caFile, certificate
}

// serve runs an external NATS server until the test ends.
func serve(t *testing.T, o *server.Options) (address string) {
	t.Helper()
	s, err := server.NewServer(o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		s.Shutdown()
		s.WaitForShutdown()
	})
	s.Start()
	if !s.ReadyForConnections(wait.Timeout) {
		t.Fatal("NATS did not start")
	}
	return s.Addr().String()
}

// withCredentials configures JWT authentication and returns the path of a user's credentials file.
func withCredentials(t *testing.T, o *server.Options) string {
	t.Helper()
	key := func(make func() (nkeys.KeyPair, error)) (nkeys.KeyPair, string) {
		k, err := make()
		if err != nil {
			t.Fatal(err)
		}
		id, err := k.PublicKey()
		if err != nil {
			t.Fatal(err)
		}
		return k, id
	}
	signed := func(c jwt.Claims, by nkeys.KeyPair) string {
		text, err := c.Encode(by)
		if err != nil {
			t.Fatal(err)
		}
		return text
	}
	operator, operatorID := key(nkeys.CreateOperator)
	account, accountID := key(nkeys.CreateAccount)
	user, userID := key(nkeys.CreateUser)
	_, systemID := key(nkeys.CreateAccount)

	ours := jwt.NewAccountClaims(accountID)
	ours.Limits.JetStreamLimits = jwt.JetStreamLimits{DiskStorage: jwt.NoLimit, MemoryStorage: jwt.NoLimit, Streams: jwt.NoLimit, Consumer: jwt.NoLimit}
	accounts := &server.MemAccResolver{}
	for id, c := range map[string]*jwt.AccountClaims{accountID: ours, systemID: jwt.NewAccountClaims(systemID)} {
		if err := accounts.Store(id, signed(c, operator)); err != nil {
			t.Fatal(err)
		}
	}
	trusted := jwt.NewOperatorClaims(operatorID)
	o.TrustedOperators, o.AccountResolver, o.SystemAccount = []*jwt.OperatorClaims{trusted}, accounts, systemID

	seed, err := user.Seed()
	if err != nil {
		t.Fatal(err)
	}
	file, err := jwt.FormatUserConfig(signed(jwt.NewUserClaims(userID), account), seed)
	if err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(t.TempDir(), "$server.creds")
	if err := os.WriteFile(path, file, 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}
