package api

import (
	"context"
	"errors"
	"net/http"
	"strings"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/rest"
)

// CookieName is the name of the browser session cookie.
const CookieName = "freehold_session"

// Authenticate identifies the caller by bearer token or session cookie. It is for [rest.Config].
func (a *API) Authenticate(r *http.Request) (context.Context, error) {
	token, cookie, err := credential(r)
	if err != nil {
		return nil, err
	}
	if cookie {
		// Browsers attach cookies to requests from any page, so guard against CSRF.
		if err := a.checkSameOrigin(r); err != nil {
			return nil, err
		}
	}
	p, err := a.service.Verify(r.Context(), token)
	if errors.Is(err, identity.ErrUnauthenticated) {
		return nil, unauthenticated() // not every API that authenticates here uses Problem
	}
	if err != nil {
		return nil, err
	}
	return identity.NewContext(r.Context(), p), nil
}

// credential returns the bearer token or, only if there is no Authorization header, the cookie.
func credential(r *http.Request) (token string, cookie bool, err error) {
	switch headers := r.Header["Authorization"]; {
	case len(headers) > 1:
		return "", false, rest.Unauthorized("send one Authorization header")
	case len(headers) == 1:
		scheme, token, _ := strings.Cut(headers[0], " ")
		if !strings.EqualFold(scheme, "Bearer") {
			return "", false, rest.Unauthorized("send the token as: Authorization: Bearer TOKEN")
		}
		return strings.TrimSpace(token), false, nil
	}
	c, err := r.Cookie(CookieName)
	if err != nil || c.Value == "" {
		return "", false, unauthenticated()
	}
	return c.Value, true, nil
}

// checkSameOrigin requires a mutating request or a WebSocket handshake to prove that it comes from
// the same origin.
func (a *API) checkSameOrigin(r *http.Request) error {
	upgrade := strings.ToLower(strings.Join(r.Header["Upgrade"], ","))
	if strings.Contains(upgrade, "websocket") {
		// A handshake is a GET, which the checks below always allow, so check it as a POST.
		r = r.Clone(r.Context())
		r.Method = http.MethodPost
	}
	switch r.Method {
	case http.MethodGet, http.MethodHead, http.MethodOptions:
		return nil
	}
	originUnknown := r.Header.Get("Sec-Fetch-Site") == "" && r.Header.Get("Origin") == ""
	if originUnknown || a.isCrossOrigin(r) {
		return rest.Forbidden("cookie-authenticated writes must come from the same origin; API clients should send Authorization: Bearer TOKEN")
	}
	return nil
}

// isCrossOrigin reports whether the headers of a write show that a page of another origin has sent it.
//
// Without Sec-Fetch-Site, the standard library compares only the host and port of Origin, because it cannot know
// the request's scheme. Anyone on the network can forge the http:// page of an HTTPS server, so that is refused here.
func (a *API) isCrossOrigin(r *http.Request) bool {
	origin := r.Header.Get("Origin")
	onlyOrigin := origin != "" && r.Header.Get("Sec-Fetch-Site") == ""
	if onlyOrigin && !strings.HasPrefix(origin, "https://") && usesHTTPS(r) {
		return true
	}
	return a.origins.Check(r) != nil
}

// usesHTTPS is like [rest.IsHTTPS], but also believes a proxy that is not listed as trusted. That is safe where
// HTTPS only leads to a refusal.
func usesHTTPS(r *http.Request) bool {
	claimed := strings.ToLower(strings.Join(r.Header.Values("X-Forwarded-Proto"), ","))
	return rest.IsHTTPS(r) || strings.Contains(claimed, "https") || strings.Contains(claimed, "wss")
}

const maxCredentialsBody = 16 << 10

type loginInput struct {
	Body identityv1.Credentials
}

type loginOutput struct {
	SetCookie http.Cookie `header:"Set-Cookie" doc:"Sets or clears the browser's login cookies."`
	Body      identityv1.Session
}

type logoutOutput struct {
	SetCookie http.Cookie `header:"Set-Cookie" doc:"Sets or clears the browser's login cookies."`
}

func (a *API) registerAuth(api *rest.API) {
	rest.Register(api, rest.Operation{Method: http.MethodPost, Path: "/api/v1/auth/login", ID: "login", Tags: []string{"Auth"}, Access: rest.Public,
		MaxBody: maxCredentialsBody, Summary: "Log in with a username and password",
		Description: "The session's token is also set as a cookie for browsers."}, a.login)
	rest.Register(api, rest.Operation{Method: http.MethodPost, Path: "/api/v1/auth/logout", ID: "logout", Tags: []string{"Auth"}, Access: rest.View,
		Summary: "End the session"}, a.logout)
	rest.Register(api, rest.Operation{Method: http.MethodGet, Path: "/api/v1/auth/whoami", ID: "whoami", Tags: []string{"Auth"}, Access: rest.View,
		AnyReplica: true, Summary: "Get the authenticated user"}, a.whoami)
	rest.Register(api, rest.Operation{Method: http.MethodPost, Path: "/api/v1/auth/password", ID: "change-password", Tags: []string{"Auth"}, Access: rest.View,
		MaxBody: maxCredentialsBody, Summary: "Change the authenticated user's password",
		Description: "Ends the user's other sessions. API tokens remain valid. A wrong current password is a 403, and counts as a failed login."}, a.changePassword)
}

func (a *API) changePassword(ctx context.Context, in *struct{ Body identityv1.PasswordChange }) (*struct{}, error) {
	return nil, a.service.ChangePassword(ctx, in.Body.CurrentPassword, in.Body.NewPassword, rest.ClientAddr(rest.Request(ctx)))
}

func (a *API) login(ctx context.Context, in *loginInput) (*loginOutput, error) {
	r := rest.Request(ctx)
	if a.isCrossOrigin(r) {
		return nil, rest.Forbidden("cross-origin login is not allowed")
	}
	login, err := a.service.Login(ctx, in.Body.Username, in.Body.Password, rest.ClientAddr(r))
	if err != nil {
		return nil, err
	}
	cookie := sessionCookie(r, login.Token)
	cookie.Expires = login.ExpiresAt
	return &loginOutput{SetCookie: cookie, Body: *login}, nil
}

func (a *API) logout(ctx context.Context, _ *struct{}) (*logoutOutput, error) {
	if err := a.service.Logout(ctx, identity.FromContext(ctx)); err != nil {
		return nil, err
	}
	cookie := sessionCookie(rest.Request(ctx), "")
	cookie.MaxAge = -1
	return &logoutOutput{SetCookie: cookie}, nil
}

func (a *API) whoami(ctx context.Context, _ *struct{}) (*struct{ Body identityv1.Identity }, error) {
	p := identity.FromContext(ctx)
	out := identityv1.Identity{User: p.User, Role: string(p.Role), Kind: string(p.Kind), SSO: p.SSO, ExpiresAt: p.ExpiresAt}
	if p.Kind == identity.KindToken {
		_, out.Token, _ = strings.Cut(p.TokenID, "/")
	}
	return &struct{ Body identityv1.Identity }{out}, nil
}

func sessionCookie(r *http.Request, value string) http.Cookie {
	return http.Cookie{
		Name: CookieName, Value: value, Path: "/", HttpOnly: true, SameSite: http.SameSiteStrictMode, Secure: rest.IsHTTPS(r),
	}
}
