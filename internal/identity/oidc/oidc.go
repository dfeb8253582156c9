// Package oidc authenticates people at an OpenID Connect provider, using the authorization code
// flow with PKCE.
//
// It keeps no state. The browser holds the state of its login, signed with a key that all replicas
// share, and the provider's metadata and keys are fetched for each login.
package oidc

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/subtle"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	gooidc "github.com/coreos/go-oidc/v3/oidc"
	"github.com/golang-jwt/jwt/v5"
	"golang.org/x/oauth2"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/internal/identity"
)

// FlowTTL is the time that a person has to log in at the provider.
const FlowTTL = 10 * time.Minute

// Errors that anyone may see. The provider's responses are only logged, as they can contain secrets.
var (
	// ErrState means that a response does not belong to a login that this browser has started.
	ErrState = errors.New("this login has expired, or was not started in this browser; start it again")
	// ErrUnavailable means that the provider's metadata could not be loaded.
	ErrUnavailable = errors.New("the identity provider is unreachable or misconfigured; the server log has the cause")
	// ErrRejected means that the provider did not authenticate an account.
	ErrRejected = errors.New("the identity provider did not confirm the login")
)

// Provider is the client of one identity provider. It is safe for concurrent use.
type Provider struct {
	config Config
	origin *url.URL
	secret string
	roles  map[string]identity.Role
	client *http.Client
	key    []byte
	logger *slog.Logger
	now    func() time.Time
}

// New returns the provider that config describes, or nil if it describes none. It does not contact
// the provider. key signs the state of logins, and must have no other use.
func New(config Config, key []byte, logger *slog.Logger, now func() time.Time) (p *Provider, err error) {
	if !config.enabled() {
		return nil, nil
	}
	if err := config.validate(); err != nil {
		return nil, err
	}
	config.GroupsClaim = cmp.Or(config.GroupsClaim, "groups")
	p = &Provider{config: config, key: key, logger: logger, now: now}
	if p.origin, err = config.origin(); err != nil {
		return nil, err
	}
	if p.roles, err = config.roles(); err != nil {
		return nil, err
	}
	if p.secret, err = config.secret(); err != nil {
		return nil, err
	}
	if p.client, err = config.httpClient(); err != nil {
		return nil, err
	}
	return p, nil
}

// Origin returns the scheme and host at which browsers reach the server.
func (p *Provider) Origin() url.URL { return *p.origin }

// flow is the state of a login.
type flow struct {
	jwt.RegisteredClaims
	Request  identityv1.SSOStart `json:"request"`
	State    string              `json:"state"`
	Nonce    string              `json:"nonce"`
	Verifier string              `json:"verifier"`
}

// Start returns the URL at which the browser logs in, and a ticket for [Provider.Finish] that only
// this browser may hold.
func (p *Provider) Start(ctx context.Context, request identityv1.SSOStart) (authURL, ticket string, err error) {
	_, client, err := p.discover(gooidc.ClientContext(ctx, p.client))
	if err != nil {
		return "", "", err
	}
	f := flow{Request: request, State: rand.Text(), Nonce: rand.Text(), Verifier: oauth2.GenerateVerifier(),
		ExpiresAt: jwt.NewNumericDate(p.now().Add(FlowTTL))}
	ticket, err = jwt.NewWithClaims(jwt.SigningMethodHS256, f).SignedString(p.key)
	return client.AuthCodeURL(f.State, gooidc.Nonce(f.Nonce), oauth2.S256ChallengeOption(f.Verifier)), ticket, err
}

// Finish verifies the provider's response, and returns the account and the request that was passed
// to [Provider.Start]. Its errors are those of this package, or an [*identity.RefusedError].
func (p *Provider) Finish(
	ctx context.Context, ticket string, response identityv1.SSOCallback,
) (account identity.Account, request identityv1.SSOStart, err error) {
	var f flow
	_, err = jwt.ParseWithClaims(ticket, &f, func(*jwt.Token) (any, error) { return p.key, nil },
		jwt.WithValidMethods([]string{jwt.SigningMethodHS256.Alg()}), jwt.WithExpirationRequired(), jwt.WithTimeFunc(p.now))
	if err != nil || subtle.ConstantTimeCompare([]byte(f.State), []byte(response.State)) != 1 {
		return account, request, ErrState
	}
	if response.Error != "" {
		reason := strings.TrimSuffix(response.Error+": "+response.ErrorDescription, ": ")
		return account, request, fmt.Errorf("%w: %.300s", ErrRejected, reason)
	}
	ctx = gooidc.ClientContext(ctx, p.client)
	provider, client, err := p.discover(ctx)
	if err != nil {
		return account, request, err
	}
	claims, err := p.exchange(ctx, provider, client, f, response.Code)
	if err != nil {
		p.logFailure("single sign-on failed", err)
		return account, request, fmt.Errorf("%w; the server log has the cause", ErrRejected)
	}
	account, err = p.account(claims)
	return account, f.Request, err
}

func (p *Provider) discover(ctx context.Context) (*gooidc.Provider, *oauth2.Config, error) {
	var metadata struct {
		Scopes []string `json:"scopes_supported"`
	}
	provider, err := gooidc.NewProvider(ctx, p.config.Issuer)
	if err == nil {
		err = provider.Claims(&metadata)
	}
	if err != nil {
		p.logFailure("OpenID Connect discovery failed; check --oidc-issuer and --oidc-ca", err)
		return nil, nil, ErrUnavailable
	}
	client := &oauth2.Config{
		ClientID: p.config.ClientID, ClientSecret: p.secret, RedirectURL: p.config.RedirectURL,
		Endpoint: provider.Endpoint(), Scopes: p.scopes(metadata.Scopes),
	}
	if p.secret == "" {
		client.Endpoint.AuthStyle = oauth2.AuthStyleInParams
	}
	return provider, client, nil
}

// scopes returns the scopes to request. Some providers require "groups" and others reject it.
func (p *Provider) scopes(supported []string) []string {
	scopes := strings.Fields(strings.Join(p.config.Scopes, " "))
	switch {
	case len(scopes) > 0:
	case len(supported) == 0:
		scopes = []string{"profile", "email"}
	default:
		scopes = slices.DeleteFunc([]string{"profile", "email", "groups"}, func(s string) bool { return !slices.Contains(supported, s) })
	}
	others := slices.DeleteFunc(scopes, func(s string) bool { return s == gooidc.ScopeOpenID })
	return append([]string{gooidc.ScopeOpenID}, others...)
}

// exchange redeems an authorization code and returns the verified claims of its account.
func (p *Provider) exchange(ctx context.Context, provider *gooidc.Provider, client *oauth2.Config, f flow, code string) (claims, error) {
	token, err := client.Exchange(ctx, code, oauth2.VerifierOption(f.Verifier))
	if err != nil {
		return nil, fmt.Errorf("redeem the authorization code: %w", err)
	}
	raw, _ := token.Extra("id_token").(string)
	id, err := provider.Verifier(&gooidc.Config{ClientID: p.config.ClientID, Now: p.now}).Verify(ctx, raw)
	if err != nil {
		return nil, fmt.Errorf("verify the ID token: %w", err)
	}
	c, err := decodeClaims(id.Claims)
	switch {
	case err != nil:
		return nil, fmt.Errorf("decode the ID token: %w", err)
	case id.Nonce != f.Nonce:
		return nil, errors.New("the ID token has the nonce of another login")
	case c.text("azp") != "" && c.text("azp") != p.config.ClientID:
		return nil, fmt.Errorf("the ID token was issued to the client %q", c.text("azp"))
	case c.text("sub") == "":
		return nil, errors.New("the ID token has no subject")
	}
	// If the ID token lacks the groups or the username, take the missing claims from the user info.
	usernameClaim := cmp.Or(p.config.UsernameClaim, "preferred_username")
	complete := c[p.config.GroupsClaim] != nil && c[usernameClaim] != nil
	if complete || provider.UserInfoEndpoint() == "" {
		return c, nil
	}
	info, err := provider.UserInfo(ctx, oauth2.StaticTokenSource(token))
	if err != nil {
		return nil, fmt.Errorf("get the user info: %w", err)
	}
	if info.Subject != id.Subject {
		return nil, errors.New("the user info has another subject than the ID token")
	}
	merged, err := decodeClaims(info.Claims)
	if err != nil {
		return nil, fmt.Errorf("decode the user info: %w", err)
	}
	maps.Copy(merged, c)
	return merged, nil
}

func (p *Provider) account(c claims) (identity.Account, error) {
	account := identity.Account{Issuer: p.config.Issuer, Subject: c.text("sub")}
	name := cmp.Or(c.text("preferred_username"), c.text("email"), account.Subject)
	if claim := p.config.UsernameClaim; claim != "" {
		if c.text(claim) == "" {
			return account, &identity.RefusedError{User: "sso:" + name, Reason: fmt.Sprintf(
				"the account has no %q claim, which --oidc-username-claim requires; an email address counts only if it is verified", claim)}
		}
		name = c.text(claim)
	}
	account.Username = fmt.Sprintf("%.256s", name)
	groups := c.list(p.config.GroupsClaim)
	for _, group := range groups {
		if role := p.roles[group]; role.Valid() && !account.Role.Allows(role) {
			account.Role = role
		}
	}
	if account.Role == "" {
		p.logger.Warn("no group of the account is in --oidc-roles", slog.String("account", account.Username),
			slog.String("subject", account.Subject), slog.Any("groups", groups), slog.Any("claims", slices.Sorted(maps.Keys(c))))
	}
	return account, nil
}

// logFailure logs err without the client secret, which some providers repeat in their errors.
func (p *Provider) logFailure(message string, err error) {
	text := err.Error()
	if p.secret != "" {
		text = strings.ReplaceAll(text, p.secret, "[redacted]")
	}
	p.logger.Warn(message, slog.String("error", fmt.Sprintf("%.1000s", text)))
}

// claims are the provider's statements about an account.
type claims map[string]any

// decodeClaims omits an unverified email address, which the account's owner may have made up.
func decodeClaims(decode func(any) error) (claims, error) {
	var c claims
	err := decode(&c)
	if verified := c["email_verified"]; verified != true && verified != "true" {
		delete(c, "email")
	}
	return c, err
}

func (c claims) text(name string) string {
	text, _ := c[name].(string)
	return text
}

// list returns a claim that is a string or an array of strings.
func (c claims) list(name string) (list []string) {
	values, ok := c[name].([]any)
	if !ok {
		values = []any{c[name]}
	}
	for _, value := range values {
		if text, ok := value.(string); ok {
			list = append(list, text)
		}
	}
	return list
}
