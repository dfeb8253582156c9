package agentapi_test

import (
	"crypto/ed25519"
	"encoding/base64"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/store"
)

func (fx *fixture) nodeToken(uses int) string {
	secret, hash := ledger.NewNodeToken()
	fx.update(func(tx store.Tx) error {
		return hub.NodeTokens.Create(tx, &store.Resource[hubv1.NodeTokenSpec, hubv1.NodeTokenStatus]{
			Name: "berlin", Labels: map[string]string{"zone": "berlin"},
			Spec:   hubv1.NodeTokenSpec{MaxUses: uses, ExpiresAt: fx.clock.Now().Add(time.Hour)},
			Status: hubv1.NodeTokenStatus{Token: hash},
		})
	})
	return secret
}

func (a *agent) join(token string) error { return a.joinSignedBy(a.key, token) }

func (a *agent) joinSignedBy(key ed25519.PrivateKey, token string) error {
	req := a.enrollment(token)
	req.Signature = base64.StdEncoding.EncodeToString(ed25519.Sign(key, agentv1.JoinStatement(a.name, a.boot.ID, token)))
	_, err := a.client.Enroll(a.fx.t.Context(), req)
	return err
}

func TestJoinCountsEachNodeOnce(t *testing.T) {
	fx := newFixture(t)
	token := fx.nodeToken(3)
	var joined atomic.Int32
	var wg sync.WaitGroup
	for i := range 7 {
		a := fx.newAgent(fmt.Sprint("node-", i))
		wg.Go(func() {
			if a.join(token) != nil {
				return
			}
			joined.Add(1)
			if err := a.join(token); err != nil {
				t.Errorf("retry: %v", err)
			}
		})
	}
	wg.Wait()
	if joined.Load() != 3 {
		t.Errorf("%d nodes joined, want 3", joined.Load())
	}
}

func TestJoinIsNotLimitedByTheFailuresOfOthers(t *testing.T) {
	fx := newFixture(t)
	token := fx.nodeToken(1)
	var err error
	for range 21 {
		err = fx.newAgent("guest").join(token + "x")
	}
	wantCode(t, err, http.StatusTooManyRequests, hubv1.CodeRateLimited)
	a := fx.newAgent("node-a")
	for range 2 { // the second is a retry
		if err := a.join(token); err != nil {
			t.Fatal(err)
		}
	}
	wantCode(t, fx.newAgent("node-b").join(token), http.StatusTooManyRequests, hubv1.CodeRateLimited)
}

func TestJoinNeverTakesOverANode(t *testing.T) {
	fx := newFixture(t)
	token := fx.nodeToken(2)
	fx.register("pending")
	fx.enrolled("enrolled")
	joined := fx.newAgent("joined")
	for range 2 {
		if err := joined.join(token); err != nil {
			t.Fatal(err)
		}
	}
	if got := hub.NodeLabels(fx.node("joined"))["zone"]; got != "berlin" {
		t.Errorf("zone = %q, want that of the token", got)
	}
	for _, name := range []string{"pending", "enrolled", "joined"} {
		wantCode(t, fx.newAgent(name).join(token), http.StatusConflict, hubv1.CodeConflict)
	}
	late := fx.newAgent("late")
	if joined.clone().joinSignedBy(late.key, token) == nil {
		t.Error("the token and the node's public key sufficed for a session")
	}
	joined.report(true)
	fx.clock.Advance(time.Hour)
	wantCode(t, late.join(token), http.StatusForbidden, agentv1.CodeEnrollmentRefused)
}

func TestKeyNewerThanTheDatabaseIsNotReplaced(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	restored := fx.node("node-a")
	restored.Status.Credential.ID = "earlier"
	fx.update(func(tx store.Tx) error { return hub.Nodes.Update(tx, restored) })
	wantCode(t, a.renew(), http.StatusUnauthorized, agentv1.CodeNotEnrolled)
}

func TestRestoredNodeTokenIsRefused(t *testing.T) {
	fx := newFixture(t)
	token := fx.nodeToken(1)
	fx.update(func(tx store.Tx) error {
		stored, err := hub.NodeTokens.Get(tx, "berlin")
		if err != nil {
			return err
		}
		stored.Status.Unverified = true
		return hub.NodeTokens.Update(tx, stored)
	})
	wantCode(t, fx.newAgent("late").join(token), http.StatusForbidden, agentv1.CodeEnrollmentRefused)
}
