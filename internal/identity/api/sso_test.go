package api_test

import (
	"cmp"
	"crypto/tls"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"
	"github.com/oauth2-proxy/mockoidc"
	"golang.org/x/crypto/bcrypt"
	"golang.org/x/oauth2"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/identity/api"
	"freehold.dev/freehold/internal/identity/oidc"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

type claims = map[string]any

// account is an account at mockoidc. Its claims override those that the provider sets.
type account struct{ token, userInfo claims }

func (a account) ID() string { return "subject-1" }

func (a account) Userinfo([]string) ([]byte, error) {
	info := claims{"sub": cmp.Or(a.token["sub"], any(a.ID()))}
	maps.Copy(info, a.userInfo)
	return json.Marshal(info)
}

func (a account) Claims(_ []string, base *mockoidc.IDTokenClaims) (jwt.Claims, error) {
	all := jwt.MapClaims{"iss": base.Issuer, "sub": base.Subject, "aud": base.Audience, "exp": base.ExpiresAt, "nonce": base.Nonce}
	maps.Copy(all, a.token)
	return all, nil
}

// member returns an account whose subject is its name.
func member(name string, groups ...string) account {
	return account{token: claims{"sub": name, "preferred_username": name, "groups": groups}}
}

// with returns the account with one claim of its ID token replaced.
func (a account) with(name string, value any) account {
	a.token = maps.Clone(a.token)
	a.token[name] = value
	return a
}

type ssoFixture struct {
	*fixture
	provider *mockoidc.MockOIDC
	browser  *http.Client
	down     atomic.Bool
	config   oidc.Config
	store    store.Store
	clock    *testkit.Clock
	// rejected holds the audit entries of rejected requests.
	rejected []audit.Entry
}

func newSSOFixture(t *testing.T) *ssoFixture {
	provider, err := mockoidc.NewServer(nil)
	check(t, err)
	f := &ssoFixture{
		fixture: &fixture{t: t, logs: &strings.Builder{}}, provider: provider,
		store: testkit.Store(t, identity.Kinds()...), clock: testkit.NewClock(time.Now()),
	}
	check(t, provider.AddMiddleware(func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if f.down.Load() {
				panic(http.ErrAbortHandler)
			}
			next.ServeHTTP(w, r)
		})
	}))
	// This server only supplies a certificate, and a client that trusts it.
	secure := httptest.NewTLSServer(nil)
	secure.Close()
	listener, err := tls.Listen("tcp", "127.0.0.1:0", secure.TLS)
	check(t, err)
	check(t, provider.Start(listener, secure.TLS))
	t.Cleanup(func() { provider.Server.Close() })
	f.browser = secure.Client()
	f.browser.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }

	f.config = oidc.Config{
		Issuer: provider.Issuer(), ClientID: provider.ClientID, ClientSecret: provider.ClientSecret,
		RedirectURL: "https://example.com" + oidc.CallbackPath, CA: filepath.Join(t.TempDir(), "ca.pem"),
		Roles: []string{"staff=view", "ops=admin", "cn=dev,ou=groups=edit", "ops=view", "ada@example.com=edit"},
	}
	check(t, os.WriteFile(f.config.CA, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: secure.Certificate().Raw}), 0o600))
	f.switchReplica()
	_, err = f.svc.Bootstrap(t.Context(), "pw-admin")
	check(t, err)
	return f
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// switchReplica replaces the server with one that shares only its store and keys.
func (f *ssoFixture) switchReplica() {
	logger := slog.New(slog.NewTextHandler(f.logs, nil))
	provider, err := oidc.New(f.config, []byte("flow key"), logger, f.clock.Now)
	check(f.t, err)
	f.svc, err = identity.New(identity.Config{Store: f.store, Logger: logger, BcryptCost: bcrypt.MinCost, SigningKey: []byte("key"), Now: f.clock.Now})
	check(f.t, err)
	a := api.New(f.svc)
	f.mux = http.NewServeMux()
	f.rest = rest.New(f.mux, audit.Requests{Record: func(e audit.Entry) { f.rejected = append(f.rejected, e) }}.Configure(rest.Config{
		Title: "Identity", Version: "1", Logger: logger,
		Authenticate: a.Authenticate, Authorize: api.Authorize, Caller: api.Caller, Problem: api.Problem,
	}))
	a.Register(f.rest)
	a.RegisterSSO(f.rest, provider)
	resource.Registry{identity.UserDefinition(f.svc), identity.TokenDefinition(f.svc)}.Register(f.rest, resource.Config{Store: f.store, Authorize: api.Authorize})
}

func post(step string, body any, cookie string) call {
	data, _ := json.Marshal(body)
	return call{method: "POST", path: "/api/v1/auth/sso/" + step, body: string(data), header: map[string]string{"Cookie": cookie}}
}

// attempt is a login that has come back from the provider.
type attempt struct {
	cookie   string
	response identityv1.SSOCallback
}

func (a attempt) finish() call { return post("finish", a.response, a.cookie) }

// authorize starts a login, and logs in to the provider as a.
func (f *ssoFixture) authorize(a account, start identityv1.SSOStart) attempt {
	f.t.Helper()
	r := f.do(post("start", start, ""))
	var redirect identityv1.SSORedirect
	if err := json.NewDecoder(r.Body).Decode(&redirect); err != nil || r.StatusCode != 200 {
		f.t.Fatalf("start: %d, %v\n%s", r.StatusCode, err, f.logs)
	}
	cookie := r.Cookies()[0]
	if !strings.HasPrefix(cookie.Name, "__Host-") || !cookie.Secure || !cookie.HttpOnly || cookie.SameSite != http.SameSiteStrictMode {
		f.t.Errorf("the cookie is %v", cookie)
	}
	f.provider.QueueUser(a)
	page, err := f.browser.Get(redirect.URL)
	check(f.t, err)
	page.Body.Close()
	back, err := page.Location()
	check(f.t, err)
	return attempt{cookie.Name + "=" + cookie.Value, identityv1.SSOCallback{State: back.Query().Get("state"), Code: back.Query().Get("code")}}
}

// session logs in as a, and returns the session's token.
func (f *ssoFixture) session(a account) string {
	f.t.Helper()
	r := f.do(f.authorize(a, identityv1.SSOStart{}).finish())
	for _, cookie := range r.Cookies() {
		if cookie.Name == api.CookieName && cookie.Secure {
			return cookie.Value
		}
	}
	f.t.Fatalf("no session: status %d\n%s", r.StatusCode, f.logs)
	return ""
}

func whoami(token string) call { return call{method: "GET", path: "/api/v1/auth/whoami", token: token} }

func (f *ssoFixture) wantUser(token, user, role string) {
	f.t.Helper()
	if me := f.want(200, whoami(token)); me["user"] != user || me["role"] != role {
		f.t.Errorf("logged in as %v, want %s with role %s", me, user, role)
	}
}

func (f *ssoFixture) wantError(status int, c call, message string) {
	f.t.Helper()
	if got := f.want(status, c)["message"].(string); !strings.Contains(got, message) {
		f.t.Errorf("%s %s: the error is %q, want %q", c.method, c.path, got, message)
	}
}

// stored returns the store's revision and audit log.
func (f *ssoFixture) stored() (revision int64, log string) {
	check(f.t, f.store.View(f.t.Context(), func(r store.Reader) error {
		rows, err := r.Scan("audit", store.Scan{})
		for _, row := range rows {
			log += string(row.Data) + "\n"
		}
		revision = r.Revision()
		return err
	}))
	return revision, log
}

func TestSSOLogin(t *testing.T) {
	f := newSSOFixture(t)
	if got := f.want(200, call{method: "GET", path: "/api/v1/auth/sso"}); got["enabled"] != true || got["url"] != "https://example.com/ui/sso" {
		t.Errorf("the settings are %v", got)
	}
	before, _ := f.stored()
	login := f.authorize(member("ada", "staff", "ops", "other"), identityv1.SSOStart{Next: "/ui/tenants?q=a"})
	if after, log := f.stored(); after != before || log != "" || len(f.rejected) > 0 {
		t.Errorf("starting a login wrote to the store: %s%v", log, f.rejected)
	}
	f.switchReplica()
	if got := f.want(200, login.finish()); got["user"] != "ada" || got["role"] != "admin" || got["next"] != "/ui/tenants?q=a" || got["code"] != nil {
		t.Errorf("the result is %v", got)
	}
	_, log := f.stored()
	for _, want := range []string{`"principal":"ada"`, `"action":"login"`, `"role":"admin"`, `"subject":"ada"`, f.config.Issuer} {
		if !strings.Contains(log, want) {
			t.Errorf("the audit log lacks %s: %s", want, log)
		}
	}
}

func TestSSORequestsScopesAndPKCE(t *testing.T) {
	f := newSSOFixture(t)
	for want, scopes := range map[string][]string{"openid profile email groups": nil, "openid roles email": {"roles openid", "email"}} {
		f.config.Scopes = scopes
		f.switchReplica()
		u, err := url.Parse(f.want(200, post("start", identityv1.SSOStart{}, ""))["url"].(string))
		check(t, err)
		if q := u.Query(); q.Get("scope") != want || q.Get("code_challenge_method") != "S256" || q.Get("redirect_uri") != f.config.RedirectURL {
			t.Errorf("with scopes %q, the request is %s", scopes, u)
		}
	}
}

func TestSSOReturnsOnlyToTheConsole(t *testing.T) {
	f := newSSOFixture(t)
	valid := []string{"/docs?q=login", "/ui/streams/edge/a.b?tab=logs#end", "/?q=//x"}
	for _, next := range append(valid, "", "https://evil.example", "//evil.example", `/\evil.example`, "/\t/evil.example",
		"javascript:alert(1)", "/api/v1/users", "/ui/"+strings.Repeat("a", 5000)) {
		want := "/"
		if slices.Contains(valid, next) {
			want = next
		}
		if got := f.want(200, f.authorize(member("ada", "staff"), identityv1.SSOStart{Next: next}).finish())["next"]; got != want {
			t.Errorf("next %q became %q, want %q", next, got, want)
		}
	}
}

func TestSSORejectsForeignResponses(t *testing.T) {
	f := newSSOFixture(t)
	victim, attacker := f.authorize(member("ada", "ops"), identityv1.SSOStart{}), f.authorize(member("eve", "staff"), identityv1.SSOStart{})
	const notStarted = "not started in this browser"
	f.wantError(400, attempt{"", attacker.response}.finish(), notStarted)
	f.wantError(400, attempt{victim.cookie, attacker.response}.finish(), notStarted)
	f.wantError(400, attempt{victim.cookie, identityv1.SSOCallback{State: "x", Error: "call 555-0100"}}.finish(), notStarted)
	forged, err := jwt.NewWithClaims(jwt.SigningMethodHS256, jwt.MapClaims{"state": "x", "exp": time.Now().Add(time.Hour).Unix()}).SignedString([]byte("guess"))
	check(t, err)
	f.wantError(400, attempt{"__Host-freehold_sso=" + forged, identityv1.SSOCallback{State: "x"}}.finish(), notStarted)
	crossSite := attacker.finish()
	crossSite.header["Sec-Fetch-Site"] = "cross-site"
	f.wantError(403, crossSite, "cross-origin")
	denied := identityv1.SSOCallback{State: victim.response.State, Error: "access_denied", ErrorDescription: "not today"}
	f.wantError(401, attempt{victim.cookie, denied}.finish(), "access_denied: not today")

	// PKCE makes a stolen code useless in another login.
	f.want(401, attempt{attacker.cookie, identityv1.SSOCallback{State: attacker.response.State, Code: victim.response.Code}}.finish())
	if !strings.Contains(f.logs.String(), "Invalid code verifier") {
		t.Errorf("the provider did not check the verifier: %s", f.logs)
	}

	f.want(200, attacker.finish())
	f.want(401, attacker.finish())

	late := f.authorize(member("ada", "ops"), identityv1.SSOStart{})
	f.clock.Advance(oidc.FlowTTL + time.Second)
	f.wantError(400, late.finish(), "expired")
}

func TestSSORejectsInvalidTokens(t *testing.T) {
	f := newSSOFixture(t)
	ada := member("ada", "ops")
	before, _ := f.stored()
	for _, test := range []struct {
		account account
		cause   string
	}{
		{ada.with("nonce", "other"), "nonce of another login"},
		{ada.with("nonce", nil), "nonce of another login"},
		{ada.with("aud", "other"), "expected audience"},
		{ada.with("aud", []string{"other", f.config.ClientID}).with("azp", "other"), "issued to the client"},
		{ada.with("iss", "https://evil.example"), "different provider"},
		{ada.with("exp", 1), "token is expired"},
		{ada.with("sub", ""), "no subject"},
		{account{userInfo: ada.token}, "another subject"},
	} {
		f.logs.Reset()
		f.want(401, f.authorize(test.account, identityv1.SSOStart{}).finish())
		if !strings.Contains(f.logs.String(), test.cause) {
			t.Errorf("the log lacks %q: %s", test.cause, f.logs)
		}
	}

	// The provider signs with one key and publishes another.
	login := f.authorize(ada, identityv1.SSOStart{})
	other, err := mockoidc.RandomKeypair(2048)
	check(t, err)
	f.provider.Keypair.PrivateKey = other.PrivateKey
	f.want(401, login.finish())
	if !strings.Contains(f.logs.String(), "failed to verify signature") {
		t.Errorf("the log is %s", f.logs)
	}
	if after, _ := f.stored(); after != before || len(f.rejected) != 9 {
		t.Errorf("the revision went from %d to %d, with the audit entries %v", before, after, f.rejected)
	}
}

func TestSSOClaims(t *testing.T) {
	verified := claims{"email": "ada@example.com", "email_verified": true, "groups": "staff"}
	unverified := claims{"email": "ada@example.com", "email_verified": false, "groups": "staff"}
	for name, test := range map[string]struct {
		usernameClaim, groupsClaim string
		account                    account
		// want is "USER ROLE", or a part of the refusal.
		want string
	}{
		"LDAP group":             {account: member("Ada Lovelace", "staff", "cn=dev,ou=groups"), want: "ada-lovelace edit"},
		"long name":              {account: member(strings.Repeat("a", 53)+"/bbbbbbbbbbbbbbb", "staff"), want: strings.Repeat("a", 53) + " view"},
		"no usable name":         {account: member("李", "staff"), want: "user view"},
		"user info":              {account: account{userInfo: claims{"preferred_username": "ada", "groups": []any{1, "ops"}}}, want: "ada admin"},
		"ID token wins":          {account: account{claims{"groups": "staff"}, claims{"groups": "ops"}}, want: "subject-1 view"},
		"verified email":         {account: account{token: verified}, want: "ada-example-com view"},
		"unverified email":       {account: account{token: unverified}, want: "subject-1 view"},
		"required email":         {usernameClaim: "email", account: account{token: unverified}, want: "only if it is verified"},
		"another email verified": {usernameClaim: "email", account: account{unverified, claims{"email": "eve@example.com", "email_verified": "true"}}, want: "eve-example-com view"},
		"role by email":          {groupsClaim: "email", account: account{token: verified}, want: "ada-example-com edit"},
		"role by made-up email":  {groupsClaim: "email", account: account{token: unverified}, want: "in no group"},
		"other group":            {account: member("ada", "OPS", "admin", ""), want: "in no group"},
		"no groups claim":        {account: account{}, want: "in no group"},
	} {
		t.Run(name, func(t *testing.T) {
			f := newSSOFixture(t)
			f.config.UsernameClaim, f.config.GroupsClaim = test.usernameClaim, test.groupsClaim
			f.switchReplica()
			r := f.do(f.authorize(test.account, identityv1.SSOStart{}).finish())
			var got struct{ User, Role, Message string }
			check(t, json.NewDecoder(r.Body).Decode(&got))
			if got.User+" "+got.Role != test.want && (r.StatusCode != 403 || !strings.Contains(got.Message, test.want)) {
				t.Errorf("got %d %+v, want %s", r.StatusCode, got, test.want)
			}
		})
	}
}

func TestSSONameIsNotAnIdentity(t *testing.T) {
	f := newSSOFixture(t)
	ada := f.session(member("ada", "ops"))
	for _, name := range []string{"admin", "ada"} {
		eve := f.session(member("eve-"+name, "staff").with("preferred_username", name))
		if me := f.want(200, whoami(eve)); !strings.HasPrefix(me["user"].(string), name+"-") || me["role"] != "view" || me["sso"] != true {
			t.Errorf("an account named %s logged in as %v", name, me)
		}
		f.want(403, f.authorize(member("mallory").with("preferred_username", name), identityv1.SSOStart{}).finish())
		if e := f.rejected[len(f.rejected)-1]; e.Name != "sso:"+name || e.Action != "finish-sso-login" || e.Outcome != audit.Rejected {
			t.Errorf("the refusal was audited as %+v", e)
		}
	}
	f.wantUser(f.login("admin"), "admin", "admin")
	f.wantUser(ada, "ada", "admin")
	f.wantUser(f.session(member("ada", "ops").with("preferred_username", "countess")), "ada", "admin")

	namesake, err := f.svc.LoginAccount(t.Context(), identity.Account{
		Issuer: "https://other.example", Subject: "ada", Username: "ada", Role: identity.RoleView,
	})
	if err != nil || namesake.User == "ada" {
		t.Errorf("the same subject at another issuer logged in as %+v, %v", namesake, err)
	}

	// An administrator cannot link a user to an account, or unlink one.
	for _, name := range []string{"admin", "ada"} {
		f.do(patchUser(ada, name, fmt.Sprintf(`{"status":{"sso":{"issuer":%q,"subject":"eve"}}}`, f.config.Issuer)))
	}
	f.wantUser(f.session(member("eve", "staff")), "eve", "view")
}

func patchUser(token, name, body string) call {
	return call{method: "PATCH", path: "/api/v1/users/" + name, token: token, body: body, header: map[string]string{"Content-Type": "application/merge-patch+json"}}
}

func TestSSORoleFollowsGroups(t *testing.T) {
	f := newSSOFixture(t)
	first := f.session(member("ada", "ops"))
	f.wantUser(first, "ada", "admin")
	f.session(member("ada", "staff"))
	f.wantUser(first, "ada", "view")

	code := f.code(member("ada", "staff"), "verifier")
	f.wantError(403, f.authorize(member("ada"), identityv1.SSOStart{}).finish(), `"ada" is in no group`)
	if e := f.rejected[len(f.rejected)-1]; e.Name != "ada" {
		t.Errorf("the refusal was audited as %+v", e)
	}
	f.want(401, whoami(first))
	f.want(401, redeem(code, "verifier"))
}

func TestSSOUsersHaveOnlySessions(t *testing.T) {
	f := newSSOFixture(t)
	ada, admin := f.session(member("ada", "ops")), f.login("admin")
	const noPassword, noTokens, lastAdmin = "cannot have a password", "cannot have API tokens", "last administrator who has a password"
	f.wantError(400, call{method: "POST", path: "/api/v1/auth/password", token: ada, body: `{"currentPassword":"","newPassword":"x"}`}, noPassword)
	f.wantError(400, patchUser(admin, "ada", `{"spec":{"password":"x"}}`), noPassword)
	f.wantError(400, patchUser(admin, "ada", `{"spec":{"role":"view"}}`), "comes from the user's groups")
	f.want(200, patchUser(admin, "ada", `{"metadata":{"labels":{"team":"ops"}}}`))
	f.want(401, call{method: "POST", path: "/api/v1/auth/login", body: `{"username":"ada","password":""}`})
	f.wantError(403, call{method: "POST", path: "/api/v1/auth/tokens", token: ada, body: `{"metadata":{"name":"a"},"spec":{}}`}, noTokens)
	f.wantError(403, call{method: "POST", path: "/api/v1/users/ada/tokens", token: admin, body: `{"metadata":{"name":"a"},"spec":{}}`}, noTokens)

	f.wantError(409, call{method: "DELETE", path: "/api/v1/users/admin", token: ada}, lastAdmin)
	f.wantError(409, patchUser(ada, "admin", `{"spec":{"role":"edit"}}`), lastAdmin)
	f.do(call{method: "DELETE", path: "/api/v1/users/ada", token: admin})
	f.want(401, whoami(ada))
}

// code logs in as a on behalf of a CLI, and returns the code that the browser shows.
func (f *ssoFixture) code(a account, verifier string) string {
	f.t.Helper()
	r := f.do(f.authorize(a, identityv1.SSOStart{Challenge: oauth2.S256ChallengeFromVerifier(verifier)}).finish())
	var result identityv1.SSOResult
	check(f.t, json.NewDecoder(r.Body).Decode(&result))
	if !strings.HasSuffix(result.Code, "@example.com") || len(r.Cookies()) != 1 || r.Cookies()[0].MaxAge >= 0 {
		f.t.Fatalf("got %+v and the cookies %v", result, r.Cookies())
	}
	return result.Code
}

func redeem(code, verifier string) call {
	return post("redeem", identityv1.SSOCode{Code: code, Verifier: verifier}, "")
}

func TestSSOLoginCode(t *testing.T) {
	f := newSSOFixture(t)
	code := f.code(member("ada", "staff"), "verifier")
	f.switchReplica()
	// Neither the author of the link nor someone who sees the code can log in.
	for _, guess := range []string{"", "ada", "ada.", "admin" + strings.TrimPrefix(code, "ada"), "a\x00/" + code} {
		f.want(401, redeem(guess, "verifier"))
	}
	f.want(401, redeem(code, "other"))
	f.want(401, redeem(code, oauth2.S256ChallengeFromVerifier("verifier")))
	f.want(401, whoami(code))

	f.wantUser(f.want(200, redeem(code, "verifier"))["token"].(string), "ada", "view")
	f.wantError(401, redeem(code, "verifier"), "already used")

	code = f.code(member("ada", "staff"), "verifier")
	f.clock.Advance(5 * time.Minute)
	f.want(401, redeem(code, "verifier"))
	f.want(400, post("start", identityv1.SSOStart{Challenge: "short"}, ""))
}

func TestSSOProviderFailures(t *testing.T) {
	f := newSSOFixture(t)
	start := post("start", identityv1.SSOStart{}, "")
	f.down.Store(true)
	f.switchReplica()
	f.wantError(503, start, "identity provider is unreachable")
	f.login("admin")
	f.down.Store(false)
	f.session(member("ada", "staff"))

	f.config.ClientSecret = "mistyped-secret"
	f.switchReplica()
	message := f.want(401, f.authorize(member("ada", "staff"), identityv1.SSOStart{}).finish())["message"].(string)
	if logs := f.logs.String(); !strings.Contains(logs, "invalid_client") || strings.Contains(logs+message, f.config.ClientSecret) {
		t.Errorf("the error is %q, and the log is %s", message, logs)
	}

	f.config.CA = ""
	f.switchReplica()
	f.want(503, start)

	f.config = oidc.Config{}
	f.switchReplica()
	f.wantError(404, start, "not configured")
}

func TestSSOLimitsRequests(t *testing.T) {
	f := newSSOFixture(t)
	for range 1000 {
		if f.do(redeem("", "")).StatusCode == 429 {
			return
		}
	}
	t.Error("no request was limited")
}
