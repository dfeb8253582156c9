package agentapi_test

import (
	"crypto/ed25519"
	"encoding/base64"
	"errors"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/agentapi"
	"freehold.dev/freehold/internal/identity"
	identityapi "freehold.dev/freehold/internal/identity/api"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

func TestRenewRequiresNodeKey(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	if err := a.renew(); err != nil {
		t.Fatal(err)
	}
	a.report(false)

	thief := a.clone() // has the refresh credential, not the key
	_, thief.key, _ = ed25519.GenerateKey(nil)
	wantCode(t, thief.renew(), http.StatusUnauthorized, hubv1.CodeUnauthorized)
	if len(fx.audited) != 1 || fx.audited[0].Action != "renew-agent-session" || fx.audited[0].Outcome != audit.Rejected || fx.audited[0].Resource() != "node/node-a" {
		t.Errorf("audited: %+v", fx.audited)
	}
}

func TestRenewSameBootWritesNothing(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	before := fx.store.updates.Load()
	for range 5 {
		if err := a.renew(); err != nil {
			t.Fatal(err)
		}
	}
	if after := fx.store.updates.Load(); after != before {
		t.Errorf("%d transactions", after-before)
	}
}

// session posts a session request without the client's challenge handling.
func (fx *fixture) session(in agentv1.SessionRequest) (int, map[string]any) {
	fx.t.Helper()
	return fx.raw("POST", "/agent/v1/session", "", encode(fx.t, in))
}

func challengeOf(t *testing.T, body map[string]any) string {
	t.Helper()
	details, _ := body["details"].(map[string]any)
	challenge, _ := details["challenge"].(string)
	if body["code"] != agentv1.CodeChallenge || challenge == "" {
		t.Fatalf("no challenge: %v", body)
	}
	return challenge
}

func (a *agent) sign(in agentv1.SessionRequest, challenge string) agentv1.SessionRequest {
	in.Challenge = challenge
	in.Signature = base64.StdEncoding.EncodeToString(ed25519.Sign(a.key, agentv1.SessionStatement(in.NodeID, in.BootID, challenge)))
	return in
}

func TestChallengeScopeAndExpiry(t *testing.T) {
	fx := newFixture(t)
	a, b := fx.online("node-a"), fx.online("node-b")
	_, body := fx.session(a.sessionRequest())
	challenge := challengeOf(t, body)

	other := a.sessionRequest()
	other.BootID, other.BootSeq = "boot-2", 2
	if status, body := fx.session(a.sign(other, challenge)); status != 401 || body["code"] != agentv1.CodeChallenge {
		t.Errorf("another boot's challenge: %d %v", status, body)
	}
	if status, body := fx.session(b.sign(b.sessionRequest(), challenge)); status != 401 || body["code"] != agentv1.CodeChallenge {
		t.Errorf("another node's challenge: %d %v", status, body)
	}
	if status, body := fx.session(a.sign(a.sessionRequest(), challenge[:len(challenge)-16]+strings.Repeat("A", 16))); status != 401 || body["code"] != agentv1.CodeChallenge {
		t.Errorf("a forged challenge: %d %v", status, body)
	}
	bad := a.sign(a.sessionRequest(), challenge)
	bad.Signature = base64.StdEncoding.EncodeToString(make([]byte, ed25519.SignatureSize))
	if status, body := fx.session(bad); status != 401 || body["code"] != hubv1.CodeUnauthorized {
		t.Errorf("a forged signature: %d %v", status, body)
	}
	if status, body := fx.session(a.sign(a.sessionRequest(), challenge)); status != 200 {
		t.Errorf("valid signature: %d %v", status, body)
	}
	fx.clock.Advance(2 * time.Minute)
	if status, body := fx.session(a.sign(a.sessionRequest(), challenge)); status != 401 || body["code"] != agentv1.CodeChallenge {
		t.Errorf("expired challenge: %d %v", status, body)
	}
}

func TestForgedSignaturesAreRateLimited(t *testing.T) {
	fx := newFixture(t, func(c *agentapi.Config) { c.Limits = agentapi.Limits{Failures: 2, Every: time.Minute} })
	a := fx.online("node-a")
	thief := a.clone()
	_, thief.key, _ = ed25519.GenerateKey(nil)
	for range 2 {
		wantCode(t, thief.renew(), http.StatusUnauthorized, hubv1.CodeUnauthorized)
	}
	wantCode(t, thief.renew(), http.StatusTooManyRequests, hubv1.CodeRateLimited)
	// A valid node at the same address is not limited.
	if err := a.renew(); err != nil {
		t.Error(err)
	}
}

func TestNodeIsolation(t *testing.T) {
	fx := newFixture(t)
	a, b := fx.online("node-a"), fx.online("node-b")
	mixed := b.clone()
	mixed.refresh = a.refresh
	wantCode(t, mixed.renew(), http.StatusUnauthorized, hubv1.CodeUnauthorized)

	// A session gives access only to its own node.
	version := fx.publish(content(1))
	fx.declare(mutation("node-b", "orders", hubv1.StateRunning, version))
	if got := a.poll().Commands; len(got) != 0 {
		t.Errorf("node-a got node-b's commands: %+v", got)
	}
	_, err := a.client.Config(t.Context(), version)
	wantCode(t, err, http.StatusNotFound, hubv1.CodeNotFound)
	command := b.poll().Commands[0]
	r := a.next(false)
	r.Attempts = []agentv1.AttemptReport{{AttemptID: command.AttemptID, State: hubv1.AttemptSucceeded}}
	a.send(r)
	if got := fx.intent(command.IntentID).Attempt.State; got != hubv1.AttemptDispatched {
		t.Errorf("node-a ended node-b's attempt: it is %s", got)
	}
	// Reporting a config version does not grant access to it.
	a.report(false, running("mine", 1, version))
	_, err = a.client.Config(t.Context(), version)
	wantCode(t, err, http.StatusNotFound, hubv1.CodeNotFound)
	if c, err := b.client.Config(t.Context(), version); err != nil || c.Content != content(1) {
		t.Errorf("node-b cannot read its own: %+v, %v", c, err)
	}
}

func TestSessionsExpire(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	fx.clock.Advance(hub.SessionTTL)
	_, err := a.client.Report(t.Context(), a.next(false))
	wantCode(t, err, http.StatusUnauthorized, agentv1.CodeSessionExpired)
	if err := a.renew(); err != nil {
		t.Fatal(err)
	}
	a.report(false)
}

func TestInvalidTokensAreRejected(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	n := fx.node("node-a")
	now := fx.clock.Now()
	claims := func(change func(jwt.MapClaims)) jwt.MapClaims {
		c := jwt.MapClaims{
			"iss": "freehold-hub", "aud": []string{"freehold-agent"}, "sub": "node-a", "uid": n.UID, "crd": n.Status.Credential.ID,
			"bid": a.boot.ID, "bsq": a.boot.Seq, "iat": now.Unix(), "exp": now.Add(time.Minute).Unix(),
		}
		change(c)
		return c
	}
	sign := func(method jwt.SigningMethod, key any, c jwt.MapClaims) string {
		text, err := jwt.NewWithClaims(method, c).SignedString(key)
		if err != nil {
			t.Fatal(err)
		}
		return text
	}
	same := func(jwt.MapClaims) {}
	report := encode(t, a.next(false))
	if status, body := fx.raw("POST", "/agent/v1/reports", sign(jwt.SigningMethodHS256, testKey, claims(same)), report); status != 200 {
		t.Fatalf("valid session rejected: %d %v", status, body)
	}
	for name, token := range map[string]string{
		"none":               "",
		"nonsense":           "abc",
		"long":               strings.Repeat("x", 100_000),
		"another key":        sign(jwt.SigningMethodHS256, slices.Repeat([]byte{8}, 32), claims(same)),
		"no signature":       sign(jwt.SigningMethodNone, jwt.UnsafeAllowNoneSignatureType, claims(same)),
		"another algorithm":  sign(jwt.SigningMethodHS512, testKey, claims(same)),
		"another audience":   sign(jwt.SigningMethodHS256, testKey, claims(func(c jwt.MapClaims) { c["aud"] = []string{"freehold"} })),
		"another issuer":     sign(jwt.SigningMethodHS256, testKey, claims(func(c jwt.MapClaims) { c["iss"] = "freehold" })),
		"no expiry":          sign(jwt.SigningMethodHS256, testKey, claims(func(c jwt.MapClaims) { delete(c, "exp") })),
		"no boot":            sign(jwt.SigningMethodHS256, testKey, claims(func(c jwt.MapClaims) { delete(c, "bid") })),
		"no node":            sign(jwt.SigningMethodHS256, testKey, claims(func(c jwt.MapClaims) { delete(c, "sub") })),
		"refresh credential": a.refresh,
	} {
		for _, r := range [][3]string{
			{"POST", "/agent/v1/reports", encode(t, a.next(false))}, {"GET", "/agent/v1/commands", ""},
			{"GET", "/agent/v1/config-versions/cfg-1", ""}, {"POST", "/agent/v1/requests/x", `{"lines":[],"next":0}`},
		} {
			if status, body := fx.raw(r[0], r[1], token, r[2]); status != 401 || body["code"] != "unauthorized" || body["correlation_id"] == "" {
				t.Errorf("%s, %s: %d %v", name, r[1], status, body)
			}
		}
	}
}

// The two kinds of token must be distinct even when signed with the same key.
func TestOperatorAndNodeTokensAreDistinct(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	db := testkit.Store(t, identity.Kinds()...)
	users, err := identity.New(identity.Config{Store: db, Logger: fx.config.Logger, SigningKey: testKey, BcryptCost: 4})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := users.Bootstrap(t.Context(), "correct horse battery"); err != nil {
		t.Fatal(err)
	}
	created, err := users.CreateToken(t.Context(), resource.Request{Parent: "admin"}, identityv1.APIToken{})
	if err != nil {
		t.Fatal(err)
	}
	admin := created.Token
	if status, body := fx.raw("GET", "/agent/v1/commands", admin, ""); status != 401 || body["code"] != "unauthorized" {
		t.Errorf("an administrator's token: %d %v", status, body)
	}

	session, err := a.client.Session(t.Context(), a.sessionRequest(), a.key)
	if err != nil {
		t.Fatal(err)
	}
	who := identityapi.New(users)
	for _, token := range []string{session.SessionToken, a.refresh} {
		r, err := http.NewRequestWithContext(t.Context(), "GET", "/api/v1/nodes", nil)
		if err != nil {
			t.Fatal(err)
		}
		r.Header.Set("Authorization", "Bearer "+token)
		_, err = who.Authenticate(r)
		var p *rest.Problem
		if !errors.As(err, &p) || p.Status != 401 {
			t.Errorf("node credential accepted as an operator token: %v", err)
		}
	}
}

func conflictOf(n *hub.Node) *hubv1.NodeCondition {
	for i, c := range n.Status.Conditions {
		if c.Type == hubv1.ConditionIdentityConflict {
			return &n.Status.Conditions[i]
		}
	}
	return nil
}

func TestNewBootSupersedesSession(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	old := a.clone()
	if err := old.renew(); err != nil {
		t.Fatal(err)
	}
	a.reboot("boot-2")
	if err := a.renew(); err != nil {
		t.Fatal(err)
	}
	a.report(true)
	_, err := old.client.Report(t.Context(), old.next(false))
	wantCode(t, err, http.StatusConflict, agentv1.CodeSessionSuperseded)
	_, err = old.client.Commands(t.Context(), 0)
	wantCode(t, err, http.StatusConflict, agentv1.CodeSessionSuperseded)
	if conflictOf(fx.node("node-a")) != nil {
		t.Error("a request from a previous boot was recorded as a conflict")
	}
}

func TestOlderBootIsConflict(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	a.reboot("boot-2")
	if err := a.renew(); err != nil {
		t.Fatal(err)
	}
	a.report(true)
	copied := a.clone()
	copied.reboot("boot-of-the-copy") // the clone starts later, so it has the higher counter
	if err := copied.renew(); err != nil {
		t.Fatal(err)
	}
	copied.report(true)
	e := wantCode(t, a.renew(), http.StatusConflict, agentv1.CodeSessionSuperseded)
	if !strings.Contains(e.Message, "boot") {
		t.Error(e.Message)
	}
	c := conflictOf(fx.node("node-a"))
	if c == nil || !strings.Contains(c.Message, "127.0.0.1") {
		t.Fatalf("the node's conditions are %+v", fx.node("node-a").Status.Conditions)
	}
	page, err := audit.List(t.Context(), fx.store, audit.Filter{Principal: "node:node-a", Outcome: audit.Rejected}, 0, 10)
	if err != nil || page.Total != 1 || page.Entries[0].Code != agentv1.CodeIdentityConflict {
		t.Errorf("audited: %+v, %v", page, err)
	}
}

func TestDelayedRenewalIsNotConflict(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	_, body := fx.session(a.sessionRequest())
	late := a.sign(a.sessionRequest(), challengeOf(t, body))
	fx.clock.Advance(time.Second)
	died := a.clone()
	a.reboot("boot-2")
	if err := a.renew(); err != nil {
		t.Fatal(err)
	}
	if status, body := fx.session(late); status != http.StatusConflict || body["code"] != agentv1.CodeSessionSuperseded {
		t.Errorf("%d %v", status, body)
	}
	if c := conflictOf(fx.node("node-a")); c != nil {
		t.Errorf("delayed request was recorded as a conflict: %+v", c)
	}
	wantCode(t, died.renew(), http.StatusConflict, agentv1.CodeSessionSuperseded)
	if conflictOf(fx.node("node-a")) == nil {
		t.Error("a new request from the superseded boot was not recorded as a conflict")
	}
}

func TestSameBootNumberIsConflict(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	copied := a.clone()
	a.reboot("boot-2")
	copied.reboot("boot-2-of-the-copy")
	if err := a.renew(); err != nil {
		t.Fatal(err)
	}
	wantCode(t, copied.renew(), http.StatusConflict, agentv1.CodeIdentityConflict)
	if conflictOf(fx.node("node-a")) == nil {
		t.Error("conflict was not recorded")
	}
	a.report(true)

	// Re-enrolling clears the conflict.
	token, e := fx.ledger.NewEnrollment(0)
	fx.update(func(tx store.Tx) error {
		_, err := fx.ledger.RenewEnrollment(tx, "node-a", e)
		return err
	})
	_, a.key, _ = ed25519.GenerateKey(nil)
	a.mustEnroll(token)
	if c := conflictOf(fx.node("node-a")); c != nil {
		t.Errorf("conflict was not cleared: %+v", c)
	}
}

func TestRepeatedConflictWritesNothing(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	copied := a.clone()
	copied.boot.ID = "boot-of-the-copy"
	wantCode(t, copied.renew(), http.StatusConflict, agentv1.CodeIdentityConflict)
	before := fx.revision()
	for range 20 {
		wantCode(t, copied.renew(), http.StatusConflict, agentv1.CodeIdentityConflict)
	}
	if after := fx.revision(); after != before {
		t.Errorf("%d changes", after-before)
	}
}

func TestSessionRenewalAfterRestore(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	backup := fx.node("node-a")
	a.reboot("boot-2")
	if err := a.renew(); err != nil {
		t.Fatal(err)
	}
	fx.update(func(tx store.Tx) error {
		n, err := hub.Nodes.Get(tx, "node-a")
		if err != nil {
			return err
		}
		n.Status = backup.Status
		return hub.Nodes.Update(tx, n)
	})
	_, err := a.client.Commands(t.Context(), 0)
	wantCode(t, err, http.StatusUnauthorized, agentv1.CodeSessionExpired)
	if err := a.renew(); err != nil {
		t.Fatal(err)
	}
	a.report(true)
}
