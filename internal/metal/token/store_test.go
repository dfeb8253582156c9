package token_test

import (
	"crypto/ed25519"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"log/slog"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/metal/token"
)

var start = time.Date(2026, 5, 1, 12, 0, 0, 0, time.UTC)

func open(t *testing.T, path string) store.Store {
	t.Helper()
	st, err := sqlite.Open(t.Context(), path, sqlite.Options{Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = st.Close() })
	return st
}

func newKey(t *testing.T, id string) (token.Key, ed25519.PrivateKey) {
	t.Helper()
	public, private, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return token.Key{ID: id, Public: public}, private
}

var grant = token.Grant{VM: "web-1", Mode: metalv1.ConsoleTTY, User: "ada"}

func sign(t *testing.T, kid string, key ed25519.PrivateKey, g token.Grant, at time.Time, ttl time.Duration) string {
	t.Helper()
	text, err := metal.Signer{KeyID: kid, Key: key, TTL: ttl, Now: func() time.Time { return at }}.ConsoleToken(g.VM, string(g.Mode), g.User)
	if err != nil {
		t.Fatal(err)
	}
	return text
}

func replace(t *testing.T, s store.Store, keys ...token.Key) error {
	return s.Update(t.Context(), func(tx store.Tx) error { return token.Replace(tx, keys) })
}

func TestTokenIsSingleUse(t *testing.T) {
	path := filepath.Join(t.TempDir(), "store.db")
	st := open(t, path)
	key, private := newKey(t, "k1")
	now := start
	tokens := &token.Store{Store: st, Now: func() time.Time { return now }}
	if err := replace(t, st, key); err != nil {
		t.Fatal(err)
	}
	first := sign(t, "k1", private, grant, now, time.Minute)
	if g, err := tokens.Redeem(t.Context(), first, "web-1", metalv1.ConsoleTTY); err != nil || g != grant {
		t.Fatalf("%+v %v", g, err)
	}
	if _, err := tokens.Redeem(t.Context(), first, "web-1", metalv1.ConsoleTTY); !errors.Is(err, token.ErrUnauthorized) {
		t.Fatalf("used again: %v", err)
	}
	if err := st.Close(); err != nil {
		t.Fatal(err)
	}
	// Trusted keys and used tokens survive a restart.
	tokens.Store = open(t, path)
	if _, err := tokens.Redeem(t.Context(), first, "web-1", metalv1.ConsoleTTY); !errors.Is(err, token.ErrUnauthorized) {
		t.Fatalf("used again after a restart: %v", err)
	}
	if _, err := tokens.Redeem(t.Context(), sign(t, "k1", private, grant, now, time.Minute), "web-1", metalv1.ConsoleTTY); err != nil {
		t.Fatal(err)
	}
}

func TestExpiredTokensArePruned(t *testing.T) {
	st := open(t, filepath.Join(t.TempDir(), "store.db"))
	key, private := newKey(t, "k1")
	now := start
	tokens := &token.Store{Store: st, Now: func() time.Time { return now }}
	if err := replace(t, st, key); err != nil {
		t.Fatal(err)
	}
	rows := func() (n int) {
		err := st.View(t.Context(), func(r store.Reader) error {
			used, err := r.Scan("metal-console-tokens", store.Scan{Limit: 1000})
			n = len(used)
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
		return n
	}
	use := func() {
		t.Helper()
		if _, err := tokens.Redeem(t.Context(), sign(t, "k1", private, grant, now, time.Minute), "web-1", metalv1.ConsoleTTY); err != nil {
			t.Fatal(err)
		}
	}
	for range 5 {
		use()
	}
	if n := rows(); n != 5 {
		t.Fatalf("%d rows", n)
	}
	now = now.Add(2 * time.Minute)
	use()
	if n := rows(); n != 1 {
		t.Errorf("%d rows are kept, want only the new one", n)
	}
}

func TestBadTokens(t *testing.T) {
	st := open(t, filepath.Join(t.TempDir(), "store.db"))
	key, private := newKey(t, "k1")
	_, untrusted := newKey(t, "k2")
	tokens := &token.Store{Store: st, Now: func() time.Time { return start }}
	if err := replace(t, st, key); err != nil {
		t.Fatal(err)
	}
	good := sign(t, "k1", private, grant, start, time.Minute)
	parts := strings.Split(good, ".")
	signClaims := func(method jwt.SigningMethod, with any, c jwt.MapClaims) string {
		tok := jwt.NewWithClaims(method, c)
		tok.Header["kid"] = "k1"
		text, err := tok.SignedString(with)
		if err != nil {
			t.Fatal(err)
		}
		return text
	}
	full := func(without string) jwt.MapClaims {
		c := jwt.MapClaims{"sub": "ada", "vm": "web-1", "mode": "tty", "jti": "a", "iat": start.Unix(), "exp": start.Add(time.Minute).Unix()}
		delete(c, without)
		return c
	}
	unauthorized := map[string]string{
		"empty":           "",
		"garbage":         "a.b.c",
		"huge":            strings.Repeat("x", 1<<20),
		"unknown key":     sign(t, "k2", untrusted, grant, start, time.Minute),
		"wrong key":       sign(t, "k1", untrusted, grant, start, time.Minute),
		"expired":         sign(t, "k1", private, grant, start.Add(-2*time.Minute), time.Minute),
		"from the future": sign(t, "k1", private, grant, start.Add(2*time.Minute), time.Minute),
		"too long":        sign(t, "k1", private, grant, start, metalv1.MaxTokenTTL+time.Second),
		"cut":             parts[0] + "." + parts[1] + ".",
		"swapped payload": parts[0] + "." + strings.Split(sign(t, "k1", private, token.Grant{VM: "x", Mode: metalv1.ConsoleTTY, User: "ada"}, start, time.Minute), ".")[1] + "." + parts[2],
		"none":            signClaims(jwt.SigningMethodNone, jwt.UnsafeAllowNoneSignatureType, full("")),
		// Algorithm confusion: the public key used as an HMAC secret.
		"HMAC":        signClaims(jwt.SigningMethodHS256, []byte(key.Public), full("")),
		"without jti": signClaims(jwt.SigningMethodEdDSA, private, full("jti")),
		"without sub": signClaims(jwt.SigningMethodEdDSA, private, full("sub")),
		"without iat": signClaims(jwt.SigningMethodEdDSA, private, full("iat")),
		"without exp": signClaims(jwt.SigningMethodEdDSA, private, full("exp")),
	}
	for name, text := range unauthorized {
		if _, err := tokens.Redeem(t.Context(), text, "web-1", metalv1.ConsoleTTY); !errors.Is(err, token.ErrUnauthorized) {
			t.Errorf("%s: %v", name, err)
		}
	}
	for name, text := range map[string]string{"without vm": signClaims(jwt.SigningMethodEdDSA, private, full("vm")), "without mode": signClaims(jwt.SigningMethodEdDSA, private, full("mode"))} {
		if _, err := tokens.Redeem(t.Context(), text, "web-1", metalv1.ConsoleTTY); !errors.Is(err, token.ErrForbidden) {
			t.Errorf("%s: %v", name, err)
		}
	}
	// A token presented for the wrong VM or mode is not consumed.
	for _, use := range []struct {
		vm   string
		mode metalv1.ConsoleMode
	}{{"web-2", metalv1.ConsoleTTY}, {"web-1", metalv1.ConsoleSSH}} {
		if _, err := tokens.Redeem(t.Context(), good, use.vm, use.mode); !errors.Is(err, token.ErrForbidden) {
			t.Errorf("%v: %v", use, err)
		}
	}
	if _, err := tokens.Redeem(t.Context(), good, "web-1", metalv1.ConsoleTTY); err != nil {
		t.Error(err)
	}
}

func TestReplaceKeys(t *testing.T) {
	st := open(t, filepath.Join(t.TempDir(), "store.db"))
	one, private := newKey(t, "k1")
	two, _ := newKey(t, "k2")
	other, _ := newKey(t, "k1")
	tokens := &token.Store{Store: st, Now: func() time.Time { return start }}
	replace := func(keys ...token.Key) error { return replace(t, st, keys...) }
	if err := replace(one, two); err != nil {
		t.Fatal(err)
	}
	if err := replace(two, other); !errors.Is(err, token.ErrKeyConflict) {
		t.Errorf("different key with an existing ID: %v", err)
	}
	if err := replace(one, one); !errors.Is(err, token.ErrInvalidKeys) {
		t.Errorf("duplicate ID: %v", err)
	}
	redeem := func() error {
		_, err := tokens.Redeem(t.Context(), sign(t, "k1", private, grant, start, time.Minute), "web-1", metalv1.ConsoleTTY)
		return err
	}
	if err := redeem(); err != nil {
		t.Errorf("rejected key set was applied: %v", err)
	}
	if err := replace(two); err != nil {
		t.Fatal(err)
	}
	if err := redeem(); !errors.Is(err, token.ErrUnauthorized) {
		t.Errorf("removed key: %v", err)
	}
	if err := replace(); err != nil {
		t.Fatal(err)
	}
}

func TestParseKey(t *testing.T) {
	key, _ := newKey(t, "k1")
	x := base64.RawURLEncoding.EncodeToString(key.Public)
	got, err := token.ParseKey("k1", "OKP", "Ed25519", x)
	if err != nil || got.ID != "k1" || !got.Public.Equal(key.Public) {
		t.Fatalf("%v %v", got, err)
	}
	for _, bad := range [][4]string{
		{"", "OKP", "Ed25519", x}, {"a b", "OKP", "Ed25519", x}, {strings.Repeat("k", 129), "OKP", "Ed25519", x},
		{"k1", "RSA", "Ed25519", x}, {"k1", "OKP", "X25519", x}, {"k1", "OKP", "Ed25519", ""},
		{"k1", "OKP", "Ed25519", x + "="}, {"k1", "OKP", "Ed25519", x[:40]}, {"k1", "OKP", "Ed25519", "!" + x[1:]},
	} {
		if _, err := token.ParseKey(bad[0], bad[1], bad[2], bad[3]); !errors.Is(err, token.ErrInvalidKeys) {
			t.Errorf("%q: %v", bad, err)
		}
	}
}
