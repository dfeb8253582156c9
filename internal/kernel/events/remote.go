package events

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
)

// Remote configures an external NATS cluster.
type Remote struct {
	// URL is a comma-separated list of server URLs, which may contain credentials.
	URL string
	// Credentials is the optional path of a NATS credentials file.
	Credentials string
	// CA is the path of a PEM CA bundle. The default is the system's roots.
	CA string
}

const connectTimeout = 10 * time.Second

func (r *Remote) connect(context.Context) (*nats.Conn, error) {
	o := []nats.Option{nats.Name("freehold"), nats.NoReconnect(), nats.Timeout(connectTimeout), nats.PingInterval(connectTimeout), nats.MaxPingsOutstanding(2)}
	if r.Credentials != "" {
		// nats.UserCredentials would expand "$" in the path.
		credentials, err := os.ReadFile(r.Credentials)
		if err != nil {
			return nil, fmt.Errorf("read NATS credentials: %w", err)
		}
		o = append(o, nats.UserCredentialBytes(credentials))
	}
	if r.CA != "" {
		pem, err := os.ReadFile(r.CA)
		if err != nil {
			return nil, fmt.Errorf("read CA bundle: %w", err)
		}
		roots := x509.NewCertPool()
		if !roots.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("no certificates found in %s", r.CA)
		}
		o = append(o, nats.Secure(&tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS12}))
	}
	nc, err := nats.Connect(r.URL, o...)
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", r, redactURL(err, r.URL))
	}
	return nc, nil
}

func (r *Remote) close() {}

// String returns the URLs without credentials.
func (r *Remote) String() string {
	var shown []string
	for text := range strings.SplitSeq(r.URL, ",") {
		text = strings.TrimSpace(text)
		if !strings.Contains(text, "://") {
			text = "nats://" + text // otherwise a user name would parse as the scheme
		}
		u, err := url.Parse(text)
		if err != nil {
			shown = append(shown, "(not a URL)")
			continue
		}
		u.User = nil
		shown = append(shown, u.String())
	}
	return strings.Join(shown, ",")
}

// redactURL replaces an error that may contain the URL's credentials.
func redactURL(err error, secret string) error {
	var urlErr *url.Error
	if errors.As(err, &urlErr) || strings.Contains(err.Error(), secret) {
		return errors.New("invalid URL")
	}
	return err
}
