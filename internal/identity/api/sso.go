package api

import (
	"context"
	"errors"
	"net/http"
	"net/netip"
	"regexp"
	"strings"
	"time"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/internal/identity/oidc"
	"freehold.dev/freehold/internal/kernel/ratelimit"
	"freehold.dev/freehold/internal/kernel/rest"
)

const (
	ssoPath = "/api/v1/auth/sso"
	// Anyone can make the server call the provider, so each address has a limit.
	ssoBurst, ssoInterval = 100, time.Second
	// maxNext limits the length of the path to open after login. The path is stored in a cookie, whose
	// size browsers limit.
	maxNext = 1024
)

// consolePage matches the paths of the console's pages. It excludes paths such as "//example.com",
// which would redirect the browser to another host.
var consolePage = regexp.MustCompile(`^/(ui/[\w/%.~-]*|docs)?([?#][!-~]*)?$`)

var s256Challenge = regexp.MustCompile(`^[\w-]{43}$`)

// sso serves single sign-on. The console receives the provider's redirect and posts it here, so
// that every step is a same-origin request whose refusal is audited.
type sso struct {
	*API
	provider *oidc.Provider
	requests *ratelimit.Keyed[netip.Prefix]
}

type cookieOutput[T any] struct {
	SetCookie []http.Cookie `header:"Set-Cookie" doc:"Sets or clears the browser's login cookies."`
	Body      T
}

// RegisterSSO adds the routes of single sign-on, which is disabled if provider is nil.
func (a *API) RegisterSSO(api *rest.API, provider *oidc.Provider) {
	s := &sso{API: a, provider: provider, requests: ratelimit.New[netip.Prefix](ssoBurst, ssoInterval, time.Now)}
	op := func(method, path, id, summary, description string) rest.Operation {
		return rest.Operation{
			Method: method, Path: ssoPath + path, ID: id, Summary: summary, Description: description,
			Access: rest.Public, MaxBody: maxCredentialsBody, Tags: []string{"Auth"},
		}
	}
	rest.Register(api, op(http.MethodGet, "", "get-sso", "Get the single sign-on settings", ""), s.settings)
	rest.Register(api, op(http.MethodPost, "/start", "start-sso-login", "Start a single sign-on login",
		"Sets a cookie that binds the login to the browser for ten minutes."), s.start)
	rest.Register(api, op(http.MethodPost, "/finish", "finish-sso-login", "Finish a single sign-on login",
		"Sets the session cookie or, for a CLI, returns a code. An account without a role gets 403."), s.finish)
	rest.Register(api, op(http.MethodPost, "/redeem", "redeem-login-code", "Exchange a CLI's code for a session", ""), s.redeem)
}

func (s *sso) settings(context.Context, *struct{}) (*struct{ Body identityv1.SSOSettings }, error) {
	var out struct{ Body identityv1.SSOSettings }
	if s.provider != nil {
		origin := s.provider.Origin()
		out.Body = identityv1.SSOSettings{Enabled: true, URL: origin.String() + oidc.StartPath}
	}
	return &out, nil
}

func (s *sso) checkRequest(r *http.Request) error {
	if s.provider == nil {
		return rest.NotFound("single sign-on is not configured on this server")
	}
	if s.isCrossOrigin(r) {
		return rest.Forbidden("cross-origin login is not allowed")
	}
	if wait := s.requests.Take(ratelimit.ClientPrefix(rest.ClientAddr(r))); wait > 0 {
		return rest.TooMany(wait, "too many logins from this address; try again shortly")
	}
	return nil
}

func (s *sso) start(ctx context.Context, in *struct{ Body identityv1.SSOStart }) (*cookieOutput[identityv1.SSORedirect], error) {
	if err := s.checkRequest(rest.Request(ctx)); err != nil {
		return nil, err
	}
	if c := in.Body.Challenge; c != "" && !s256Challenge.MatchString(c) {
		return nil, rest.Invalid(rest.Cause{Field: "challenge", Message: "must be 43 base64url characters; copy the whole link"})
	}
	if len(in.Body.Next) > maxNext || !consolePage.MatchString(in.Body.Next) {
		in.Body.Next = "/"
	}
	authURL, ticket, err := s.provider.Start(ctx, in.Body)
	if err != nil {
		return nil, providerProblem(err)
	}
	rest.MarkAudited(ctx) // starting a login changes nothing, so it needs no audit entry
	cookie := s.flowCookie()
	cookie.Value = ticket
	cookie.MaxAge = int(oidc.FlowTTL.Seconds())
	return &cookieOutput[identityv1.SSORedirect]{[]http.Cookie{cookie}, identityv1.SSORedirect{URL: authURL}}, nil
}

func (s *sso) finish(ctx context.Context, in *struct{ Body identityv1.SSOCallback }) (*cookieOutput[identityv1.SSOResult], error) {
	r := rest.Request(ctx)
	if err := s.checkRequest(r); err != nil {
		return nil, err
	}
	cleared := s.flowCookie()
	cleared.MaxAge = -1
	ticket, err := r.Cookie(cleared.Name)
	if err != nil {
		return nil, providerProblem(oidc.ErrState)
	}
	account, request, err := s.provider.Finish(ctx, ticket.Value, in.Body)
	if err != nil {
		return nil, providerProblem(err)
	}
	out := &cookieOutput[identityv1.SSOResult]{[]http.Cookie{cleared}, identityv1.SSOResult{Role: string(account.Role), Next: request.Next}}
	if request.Challenge != "" {
		// An attacker may have made the link and chosen the challenge, so the code goes only to the person
		// at the browser. The code names this server, so that a CLI does not send it to another one.
		user, code, err := s.service.IssueLoginCode(ctx, account, request.Challenge)
		out.Body.User = user
		out.Body.Code = code + "@" + s.provider.Origin().Host
		return out, err
	}
	login, err := s.service.LoginAccount(ctx, account)
	if err != nil {
		return nil, err
	}
	session := sessionCookie(r, login.Token)
	session.Expires = login.ExpiresAt
	session.Secure = session.Secure || cleared.Secure
	out.SetCookie = append(out.SetCookie, session)
	out.Body.User = login.User
	return out, nil
}

func (s *sso) redeem(ctx context.Context, in *struct{ Body identityv1.SSOCode }) (*struct{ Body *identityv1.Session }, error) {
	if err := s.checkRequest(rest.Request(ctx)); err != nil {
		return nil, err
	}
	code, _, _ := strings.Cut(in.Body.Code, "@")
	login, err := s.service.RedeemLoginCode(ctx, code, in.Body.Verifier)
	return &struct{ Body *identityv1.Session }{login}, err
}

// flowCookie returns the cookie for a login's ticket. Over HTTPS, the __Host- prefix keeps other hosts
// of the domain from planting the ticket of their own login.
func (s *sso) flowCookie() http.Cookie {
	cookie := http.Cookie{Name: "freehold_sso", Path: "/", HttpOnly: true, SameSite: http.SameSiteStrictMode}
	if s.provider.Origin().Scheme == "https" {
		cookie.Name, cookie.Secure = "__Host-"+cookie.Name, true
	}
	return cookie
}

func providerProblem(err error) error {
	switch {
	case errors.Is(err, oidc.ErrState):
		return rest.BadRequest("%s", err)
	case errors.Is(err, oidc.ErrRejected):
		return rest.Unauthorized("%s", err)
	case errors.Is(err, oidc.ErrUnavailable):
		return rest.Unavailable("%s", err)
	}
	return err
}
