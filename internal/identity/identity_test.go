package identity_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/golang-jwt/jwt/v5"
	"golang.org/x/crypto/bcrypt"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
)

var home = netip.MustParseAddr("192.0.2.1")

type fixture struct {
	t     testing.TB
	ctx   context.Context
	path  string
	store store.Store
	svc   *identity.Service
	clock *testkit.Clock
	logs  *strings.Builder
}

func newFixture(t testing.TB) *fixture {
	t.Helper()
	f := &fixture{t: t, ctx: t.Context(), path: filepath.Join(t.TempDir(), "store.db"), clock: testkit.NewClock(time.Date(2026, 5, 28, 9, 0, 0, 0, time.UTC)), logs: &strings.Builder{}}
	f.open()
	return f
}

func (f *fixture) open() {
	f.t.Helper()
	s, err := sqlite.Open(f.ctx, f.path, sqlite.Options{Kinds: identity.Kinds()})
	if err != nil {
		f.t.Fatal(err)
	}
	f.t.Cleanup(func() { s.Close() })
	f.store = s
	f.svc = f.service(deploymentKey)
}

var deploymentKey = []byte("the key of this deployment")

func (f *fixture) service(key []byte) *identity.Service {
	f.t.Helper()
	svc, err := identity.New(identity.Config{
		Store: f.store, Logger: slog.New(slog.NewTextHandler(f.logs, nil)), BcryptCost: bcrypt.MinCost, Now: f.clock.Now, SigningKey: key,
	})
	if err != nil {
		f.t.Fatal(err)
	}
	return svc
}

func (f *fixture) user(name string, role identity.Role) *identity.User {
	f.t.Helper()
	u, err := f.svc.CreateUser(f.ctx, name, role, "pw-"+name)
	if err != nil {
		f.t.Fatal(err)
	}
	return u
}

func (f *fixture) createToken(ctx context.Context, user string, expiresAt *time.Time) (*identityv1.CreatedToken, error) {
	return f.svc.CreateToken(ctx, resource.Request{Parent: user},
		identityv1.APIToken{Metadata: meta.Metadata{Name: "ci"}, Spec: identityv1.APITokenSpec{ExpiresAt: expiresAt}})
}

// token creates the token "ci", valid for an hour, and returns its secret.
func (f *fixture) token(user string) string {
	f.t.Helper()
	created, err := f.createToken(f.ctx, user, new(f.clock.Now().Add(time.Hour)))
	if err != nil {
		f.t.Fatal(err)
	}
	return created.Token
}

func (f *fixture) getToken(user string) (identityv1.APIToken, error) {
	return identity.TokenDefinition(f.svc).Read(f.ctx, f.store, resource.Ref{Parent: user, Name: "ci"})
}

func (f *fixture) demote(name string) error {
	ref := resource.Ref{Name: name}
	user, err := identity.UserDefinition(f.svc).Read(f.ctx, f.store, ref)
	if err != nil {
		return err
	}
	user.Spec.Role = "view"
	_, err = identity.UserDefinition(f.svc).Update(f.ctx, f.store, resource.Request{Ref: ref}, &user)
	return err
}

func (f *fixture) deleteUser(ctx context.Context, name string) error {
	_, err := identity.UserDefinition(f.svc).Delete(ctx, f.store, resource.Request{Name: name})
	return err
}

// invalidField returns the first field of a validation error, or "".
func invalidField(err error) string {
	if p, ok := errors.AsType[*rest.Problem](err); ok && len(p.Causes) > 0 {
		return p.Causes[0].Field
	}
	return ""
}

func (f *fixture) login(name string) string {
	f.t.Helper()
	l, err := f.svc.Login(f.ctx, name, "pw-"+name, home)
	if err != nil {
		f.t.Fatal(err)
	}
	return l.Token
}

func (f *fixture) as(token string) context.Context {
	f.t.Helper()
	p, err := f.svc.Verify(f.ctx, token)
	if err != nil {
		f.t.Fatal(err)
	}
	return identity.NewContext(f.ctx, p)
}

func (f *fixture) wantInvalid(token string) {
	f.t.Helper()
	if p, err := f.svc.Verify(f.ctx, token); !errors.Is(err, identity.ErrUnauthenticated) {
		f.t.Errorf("the credential still works: %+v, %v", p, err)
	}
}

func (f *fixture) wantValid(token string) {
	f.t.Helper()
	if _, err := f.svc.Verify(f.ctx, token); err != nil {
		f.t.Errorf("the credential does not work: %v", err)
	}
}

func TestCredentialsAndRevocationsSurviveARestart(t *testing.T) {
	f := newFixture(t)
	f.user("ann", identity.RoleView)
	kept, ended := f.login("ann"), f.login("ann")
	if err := f.svc.Logout(f.ctx, identity.FromContext(f.as(ended))); err != nil {
		t.Fatal(err)
	}
	if err := f.store.Close(); err != nil {
		t.Fatal(err)
	}
	f.open()
	f.wantValid(kept)
	f.wantInvalid(ended)
}

func TestForeignTokensRejected(t *testing.T) {
	a, b := newFixture(t), newFixture(t)
	a.user("ann", identity.RoleAdmin)
	b.user("ann", identity.RoleAdmin)
	b.wantInvalid(a.login("ann"))
	one, two := a.service([]byte("one key")), a.service([]byte("another key"))
	l, err := one.Login(a.ctx, "ann", "pw-ann", home)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := two.Verify(a.ctx, l.Token); !errors.Is(err, identity.ErrUnauthenticated) {
		t.Errorf("signed with another key: %v", err)
	}
	if _, err := a.service([]byte("one key")).Verify(a.ctx, l.Token); err != nil {
		t.Errorf("signed with the same key: %v", err)
	}
}

func TestForgedTokensAreRefused(t *testing.T) {
	f := newFixture(t)
	f.user("ann", identity.RoleView)
	good := f.login("ann")
	f.wantValid(good)
	parts := strings.Split(good, ".")
	claims := jwt.MapClaims{}
	if _, _, err := jwt.NewParser().ParseUnverified(good, claims); err != nil {
		t.Fatal(err)
	}
	sign := func(m jwt.SigningMethod, key any) string {
		text, err := jwt.NewWithClaims(m, claims).SignedString(key)
		if err != nil {
			t.Fatal(err)
		}
		return text
	}
	flipped := []byte(good)
	flipped[len(parts[0])+10] ^= 1
	for name, token := range map[string]string{
		"alg none":      sign(jwt.SigningMethodNone, jwt.UnsafeAllowNoneSignatureType),
		"another key":   sign(jwt.SigningMethodHS256, []byte("0123456789abcdef0123456789abcdef")),
		"HS512":         sign(jwt.SigningMethodHS512, []byte("0123456789abcdef0123456789abcdef")),
		"empty key":     sign(jwt.SigningMethodHS256, []byte{}),
		"no signature":  parts[0] + "." + parts[1] + ".",
		"tampered":      string(flipped),
		"two parts":     parts[0] + "." + parts[1],
		"empty":         "",
		"spaces":        "   ",
		"enormous":      strings.Repeat("a", 1<<20),
		"trailing":      good + "x",
		"trailing dot":  good + ".",
		"leading space": " " + good,
	} {
		if p, err := f.svc.Verify(f.ctx, token); !errors.Is(err, identity.ErrUnauthenticated) {
			t.Errorf("%s: %+v, %v", name, p, err)
		}
	}
}

// TestSigningKeyGrantsNoAccess covers the holder of an earlier root key and database, who has the signing key for good.
func TestSigningKeyGrantsNoAccess(t *testing.T) {
	f := newFixture(t)
	f.user("ann", identity.RoleAdmin)
	token := f.token("ann")
	account := identity.Account{Issuer: "idp", Subject: "1", Username: "bob", Role: identity.RoleAdmin}
	_, code, err := f.svc.IssueLoginCode(f.ctx, account, "challenge")
	if err != nil {
		t.Fatal(err)
	}
	// forge signs a credential for the only stored object of a kind.
	forge := func(kind identity.CredentialKind, stored store.Kind, id func(identityv1.APITokenSpec) string) (text string) {
		err := f.store.View(f.ctx, func(r store.Reader) error {
			list, err := r.List(store.Query{Kind: stored.Name})
			if err != nil {
				return err
			}
			record := list.Objects[0]
			var spec identityv1.APITokenSpec
			if err := json.Unmarshal(record.Spec, &spec); err != nil {
				return err
			}
			text, err = jwt.NewWithClaims(jwt.SigningMethodHS256, jwt.MapClaims{
				"iss": "freehold", "exp": spec.ExpiresAt.Unix(), "sub": record.Labels[identity.LabelUser], "uid": spec.UserUID,
				"kind": kind, "rec": record.Name, "jti": id(spec),
			}).SignedString(deploymentKey)
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
		return text
	}
	genuine := jwt.RegisteredClaims{}
	if _, _, err := jwt.NewParser().ParseUnverified(token, &genuine); err != nil {
		t.Fatal(err)
	}
	f.wantValid(forge(identity.KindToken, identity.Tokens.Kind, func(identityv1.APITokenSpec) string { return genuine.ID }))
	f.wantInvalid(forge(identity.KindToken, identity.Tokens.Kind, func(spec identityv1.APITokenSpec) string { return spec.IDHash }))
	// An intercepted login code still needs its verifier.
	f.wantInvalid(forge(identity.KindSession, identity.Sessions.Kind, func(identityv1.APITokenSpec) string { return code + " challenge" }))
}

func TestTheStoreHoldsNoCredential(t *testing.T) {
	f := newFixture(t)
	f.user("ann", identity.RoleView)
	session := f.login("ann")
	token := f.token("ann")
	for _, text := range []string{session, token} {
		var c jwt.RegisteredClaims
		if _, _, err := jwt.NewParser().ParseUnverified(text, &c); err != nil {
			t.Fatal(err)
		}
		err := f.store.View(f.ctx, func(r store.Reader) error {
			for _, k := range identity.Kinds() {
				l, err := r.List(store.Query{Kind: k.Name})
				if err != nil {
					return err
				}
				for _, o := range l.Objects {
					if all := fmt.Sprintf("%s %s %s", o.Name, o.Spec, o.Status); strings.Contains(all, c.ID) || strings.Contains(all, text) || strings.Contains(all, "pw-ann") {
						t.Errorf("%s holds a credential", o.Name)
					}
				}
			}
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	if logs := f.logs.String(); strings.Contains(logs, session) || strings.Contains(logs, token) {
		t.Error("the log holds a credential")
	}
}

func TestRevocationsRaceWithUse(t *testing.T) {
	f := newFixture(t)
	f.user("ann", identity.RoleView)
	for range 50 {
		token := f.token("ann")
		var wg sync.WaitGroup
		for range 4 {
			wg.Go(func() {
				for range 5 {
					_, _ = f.svc.Verify(f.ctx, token)
				}
			})
		}
		if _, err := f.svc.RevokeToken(f.ctx, resource.Request{Parent: "ann", Name: "ci"}); err != nil {
			t.Fatal(err)
		}
		f.wantInvalid(token)
		wg.Wait()
		f.wantInvalid(token)
	}
}

func TestTokenExpiry(t *testing.T) {
	f := newFixture(t)
	f.user("ann", identity.RoleView)
	now := f.clock.Now()
	for _, at := range []time.Time{now, now.Add(-time.Hour), now.Add(11 * 365 * 24 * time.Hour)} {
		if _, err := f.createToken(f.ctx, "ann", &at); invalidField(err) != "spec.expiresAt" {
			t.Errorf("%s: %v", at, err)
		}
	}
	if _, err := f.createToken(f.ctx, "nobody", nil); !errors.Is(err, store.ErrNotFound) {
		t.Errorf("unknown user: %v", err)
	}
	text := f.token("ann")
	if _, err := f.createToken(f.ctx, "ann", nil); !errors.Is(err, store.ErrExists) {
		t.Errorf("duplicate name: %v", err)
	}
	active := func() int {
		u, err := identity.UserDefinition(f.svc).Read(f.ctx, f.store, resource.Ref{Name: "ann"})
		if err != nil {
			t.Fatal(err)
		}
		return u.Status.ActiveTokens
	}
	if n := active(); n != 1 {
		t.Errorf("%d active", n)
	}
	f.clock.Advance(time.Hour)
	f.wantInvalid(text)
	if n := active(); n != 0 {
		t.Errorf("%d active after the expiry", n)
	}
	if token, err := f.getToken("ann"); err != nil || meta.FindCondition(token.Status.Conditions, meta.ConditionReady).Status != meta.ConditionFalse {
		t.Errorf("expired token = %+v, %v; want Ready=False", token, err)
	}
}

func TestTokenLastUsed(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.user("ann", identity.RoleView)
		text := f.token("ann")
		ctx, cancel := context.WithCancel(f.ctx)
		done := make(chan error, 1)
		go func() { done <- f.svc.Run(ctx) }()
		defer func() {
			cancel()
			if err := <-done; err != nil {
				t.Error(err)
			}
		}()
		lastUsed := func(want time.Time) int64 {
			t.Helper()
			f.wantValid(text)
			synctest.Wait()
			tok, err := f.getToken("ann")
			if err != nil {
				t.Fatal(err)
			}
			if got := tok.Status.LastUsed; got == nil || !got.Equal(want) {
				t.Fatalf("lastUsed = %v, want %v", got, want)
			}
			return tok.Metadata.ResourceVersion
		}
		first := f.clock.Now()
		revision := lastUsed(first)
		f.clock.Advance(59 * time.Second)
		if again := lastUsed(first); again != revision {
			t.Error("a second use within a minute was written")
		}
		f.clock.Advance(time.Second)
		lastUsed(f.clock.Now())
	})
}

func TestExternalChangeInvalidatesCache(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.user("ann", identity.RoleView)
		token := f.login("ann")
		ctx, cancel := context.WithCancel(f.ctx)
		done := make(chan error, 1)
		go func() { done <- f.svc.Run(ctx) }()
		defer func() { cancel(); <-done }()
		f.wantValid(token)
		other := f.service(deploymentKey) // another replica on the same store
		if _, err := other.Verify(f.ctx, token); err != nil {
			t.Fatal(err)
		}
		if _, err := identity.UserDefinition(other).Delete(f.ctx, f.store, resource.Request{Name: "ann"}); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		if _, err := f.svc.Verify(f.ctx, token); err == nil {
			t.Fatal("the deletion was not noticed")
		}
	})
}

func TestCreatesKeepTheCache(t *testing.T) {
	f := newFixture(t)
	f.user("ann", identity.RoleView)
	token := f.login("ann")
	f.wantValid(token)
	f.user("bob", identity.RoleView)
	f.token("bob")
	if err := f.store.Close(); err != nil {
		t.Fatal(err)
	}
	f.wantValid(token)
}
