package cli

import (
	"context"
	"fmt"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/config"
	"freehold.dev/freehold/internal/cli/ui"
)

// trust verifies the server before a password is sent to it. If no trusted CA signed the certificate,
// trust pins the server's key in conn: automatically on loopback, otherwise after confirmation. It
// also switches conn to HTTPS if a loopback server offers TLS.
func (a *app) trust(ctx context.Context, conn *config.Context) error {
	ctx, cancel := context.WithTimeout(ctx, a.RequestTimeout)
	defer cancel()
	u, err := client.ParseServer(conn.Server)
	if err != nil {
		return err
	}
	local := client.IsLoopback(u.Hostname())
	if u.Scheme == "http" {
		if !local {
			a.Notef("Warning: %s does not use TLS; the password and token are sent in cleartext.\n", conn.Server)
			return nil
		}
		// A loopback address without a scheme defaults to HTTP. Prefer TLS if the server offers it.
		u.Scheme = "https"
		if _, err := client.InspectCertificate(ctx, u.String()); err != nil {
			return nil
		}
		conn.Server = u.String()
	}
	if conn.Fingerprint != "" || conn.CertificateAuthority != "" {
		return nil
	}
	cert, err := client.InspectCertificate(ctx, conn.Server)
	if err != nil || cert.Untrusted == nil {
		return err
	}
	if !local && !a.confirmKey(ctx, conn.Server, cert) {
		return fmt.Errorf("%s is not trusted: %w\n"+
			"  pass its CA with --certificate-authority FILE or, if the server prints this fingerprint at startup, add --fingerprint %s",
			conn.Server, cert.Untrusted, cert.Fingerprint)
	}
	conn.Fingerprint = cert.Fingerprint
	a.Notef("Pinned the key of %s: %s.\n", conn.Server, cert.Fingerprint)
	return nil
}

// confirmKey asks the user to verify the fingerprint. Without a terminal it returns false.
func (a *app) confirmKey(ctx context.Context, server string, cert *client.ServerCertificate) bool {
	if _, ok := ui.Terminal(a.In); !ok {
		return false
	}
	question := fmt.Sprintf("The certificate of %s is not signed by a trusted CA. Its key fingerprint is\n  %s\n"+
		"Does it match the one that the server prints at startup?", server, cert.Fingerprint)
	return a.Ask(ctx, question) == nil
}
