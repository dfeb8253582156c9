package client

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"strings"

	identityv1 "freehold.dev/freehold/api/identity"
)

// SSOLogin is a single sign-on login in progress.
type SSOLogin struct {
	// URL is the page at which the user logs in and gets a code for [SSOLogin.Finish].
	URL string

	client   *Client
	verifier string
}

// StartSSOLogin starts a login with single sign-on. The client must use the address of the server
// that is registered at the identity provider.
func (c *Client) StartSSOLogin(ctx context.Context) (*SSOLogin, error) {
	c = c.WithToken("")
	settings, err := fetch[identityv1.SSOSettings](ctx, c, api+"/auth/sso", nil)
	if err != nil {
		return nil, err
	}
	if !settings.Enabled {
		return nil, fmt.Errorf("single sign-on is not configured on %s", c.Server())
	}
	page, err := ParseServer(settings.URL)
	if err != nil {
		return nil, fmt.Errorf("invalid single sign-on URL: %w", err)
	}
	if !c.hasHost(page.Host) {
		return nil, fmt.Errorf("single sign-on requires the server's public address; log in to %s://%s", page.Scheme, page.Host)
	}
	verifier := rand.Text() + rand.Text() // RFC 7636 requires at least 43 characters
	challenge := sha256.Sum256([]byte(verifier))
	page.RawQuery = "challenge=" + base64.RawURLEncoding.EncodeToString(challenge[:])
	return &SSOLogin{URL: page.String(), client: c, verifier: verifier}, nil
}

// Finish exchanges the code that the browser showed for a session. If the server does not accept
// the code, the error satisfies [IsUnauthorized].
func (l *SSOLogin) Finish(ctx context.Context, code string) (*identityv1.Session, error) {
	// Send the code only to the server that issued it. Otherwise a hostile server could redirect the
	// browser to another server, and use the resulting code to log in there.
	_, host, _ := strings.Cut(code, "@")
	switch {
	case host == "":
		return nil, errors.New("the code is incomplete; it ends in @ and the server's host")
	case !l.client.hasHost(host):
		return nil, fmt.Errorf("the code is for %q, so it was not sent to %s", host, l.client.Server())
	}
	in := identityv1.SSOCode{Code: code, Verifier: l.verifier}
	return call[identityv1.Session](ctx, l.client, request{Method: http.MethodPost, Path: api + "/auth/sso/redeem", Body: in})
}

// hasHost reports whether host, with an optional port, is that of the client's server.
func (c *Client) hasHost(host string) bool {
	defaultPort := map[string]string{"http": ":80", "https": ":443"}[c.base.Scheme]
	return strings.EqualFold(strings.TrimSuffix(host, defaultPort), strings.TrimSuffix(c.base.Host, defaultPort))
}
