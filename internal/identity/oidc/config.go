package oidc

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"net/url"
	"os"
	"strings"
	"time"

	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/settings"
)

// Pages of the console that start a login and receive the provider's response.
const (
	StartPath    = "/ui/sso"
	CallbackPath = "/ui/sso/callback"
)

const requestTimeout = 10 * time.Second

// Config configures a [Provider]. The koanf tags are the names of the server's flags.
type Config struct {
	Issuer   string `koanf:"oidc-issuer"`
	ClientID string `koanf:"oidc-client-id"`
	// ClientSecret has no flag, because other users can read a process's arguments.
	ClientSecret     string        `koanf:"oidc-client-secret"`
	ClientSecretFile string        `koanf:"oidc-client-secret-file"`
	RedirectURL      string        `koanf:"oidc-redirect-url"`
	Roles            settings.List `koanf:"oidc-roles"`
	GroupsClaim      string        `koanf:"oidc-groups-claim"`
	UsernameClaim    string        `koanf:"oidc-username-claim"`
	Scopes           settings.List `koanf:"oidc-scopes"`
	CA               string        `koanf:"oidc-ca"`
}

// enabled reports whether the settings ask for single sign-on, even if they are incomplete.
func (c Config) enabled() bool {
	return cmp.Or(c.Issuer, c.ClientID, c.ClientSecret, c.ClientSecretFile, c.RedirectURL) != "" || len(c.Roles) > 0
}

func (c Config) validate() error {
	switch {
	case c.Issuer == "":
		return errors.New("single sign-on requires --oidc-issuer")
	case c.ClientID == "":
		return errors.New("single sign-on requires --oidc-client-id")
	case c.RedirectURL == "":
		return errors.New("single sign-on requires --oidc-redirect-url")
	case len(c.Roles) == 0:
		return errors.New("single sign-on requires --oidc-roles")
	}
	if _, err := parseURL(c.Issuer); err != nil {
		return fmt.Errorf("--oidc-issuer: %w", err)
	}
	return nil
}

// origin returns the scheme and host at which browsers reach the server.
func (c Config) origin() (*url.URL, error) {
	u, err := parseURL(c.RedirectURL)
	if err != nil {
		return nil, fmt.Errorf("--oidc-redirect-url: %w", err)
	}
	if u.Path != CallbackPath {
		return nil, fmt.Errorf("--oidc-redirect-url: the path must be %s, as in %s://%s%[1]s", CallbackPath, u.Scheme, u.Host)
	}
	return &url.URL{Scheme: u.Scheme, Host: u.Host}, nil
}

// parseURL accepts only URLs to which credentials can be sent safely.
func parseURL(text string) (*url.URL, error) {
	u, err := url.Parse(text)
	if err != nil || u.Hostname() == "" || u.User != nil || strings.ContainsAny(text, "?#") {
		return nil, fmt.Errorf("%q is not of the form https://HOST[:PORT][/PATH]", text)
	}
	addr, _ := netip.ParseAddr(u.Hostname())
	loopback := addr.IsLoopback() || u.Hostname() == "localhost"
	localHTTP := u.Scheme == "http" && loopback
	if u.Scheme != "https" && !localHTTP {
		return nil, fmt.Errorf("%q must use https, unless it is on loopback", text)
	}
	return u, nil
}

// roles returns the highest role of each group.
func (c Config) roles() (map[string]identity.Role, error) {
	roles := map[string]identity.Role{}
	for _, pair := range c.Roles {
		group, roleName, _ := strings.CutLast(pair, "=") // an LDAP name contains equals signs
		group = strings.TrimSpace(group)
		role := identity.Role(strings.TrimSpace(roleName))
		if group == "" || !role.Valid() {
			return nil, fmt.Errorf("--oidc-roles: %q is not GROUP=view, GROUP=edit or GROUP=admin", pair)
		}
		if !roles[group].Allows(role) {
			roles[group] = role
		}
	}
	return roles, nil
}

func (c Config) secret() (string, error) {
	if c.ClientSecretFile == "" {
		return strings.TrimSpace(c.ClientSecret), nil
	}
	if c.ClientSecret != "" {
		return "", errors.New("--oidc-client-secret-file cannot be combined with FREEHOLD_OIDC_CLIENT_SECRET")
	}
	data, err := os.ReadFile(c.ClientSecretFile)
	if err != nil {
		return "", fmt.Errorf("--oidc-client-secret-file: %w", err)
	}
	secret := strings.TrimSpace(string(data))
	if secret == "" {
		return "", fmt.Errorf("--oidc-client-secret-file: %s is empty; omit the flag for a public client", c.ClientSecretFile)
	}
	return secret, nil
}

func (c Config) httpClient() (*http.Client, error) {
	// Logins are rare, and without idle connections the client needs no closing.
	transport := &http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true}
	if c.CA != "" {
		pem, err := os.ReadFile(c.CA)
		if err != nil {
			return nil, fmt.Errorf("--oidc-ca: %w", err)
		}
		transport.TLSClientConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		if !transport.TLSClientConfig.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("--oidc-ca: %s contains no PEM certificate", c.CA)
		}
	}
	return &http.Client{Transport: transport, Timeout: requestTimeout}, nil
}
