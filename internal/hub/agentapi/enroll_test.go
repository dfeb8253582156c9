package agentapi_test

import (
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	protocol "freehold.dev/freehold/client/agent"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/agentapi"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/store"
)

func TestEnroll(t *testing.T) {
	fx := newFixture(t)
	a := fx.newAgent("node-a")
	token := fx.register("node-a")
	out, err := a.client.Enroll(t.Context(), a.enrollment(token))
	if err != nil {
		t.Fatal(err)
	}
	if out.ExpiresIn != int(hub.SessionTTL/time.Second) || !out.ExpiresAt.Equal(fx.clock.Now().Add(hub.SessionTTL)) || out.RefreshCredential == "" {
		t.Errorf("%+v", out)
	}
	n := fx.node("node-a")
	if st := n.Status; st.Credential == nil || st.Boot != a.boot || st.AgentVersion != "1.2.3" || st.AgentLabels["zone"] != "a" || st.Capabilities[0] != "process" {
		t.Errorf("the record is %+v", n.Status)
	}
	a.report(true)
	if got := fx.node("node-a").Status.Presence; got != hubv1.PresenceOnline {
		t.Errorf("after its first report the node is %s", got)
	}
	page, err := audit.List(t.Context(), fx.store, audit.Filter{Resource: "node/node-a"}, 0, 10)
	if err != nil || page.Total != 1 || page.Entries[0].Action != "enroll-agent" || page.Entries[0].Outcome != audit.Accepted || page.Entries[0].Principal != "node:node-a" {
		t.Errorf("audited: %+v, %v", page, err)
	}
}

func TestEnrollRetryRequiresSameKey(t *testing.T) {
	fx := newFixture(t)
	token := fx.register("node-a")
	a, thief := fx.newAgent("node-a"), fx.newAgent("node-a")
	a.mustEnroll(token)
	first, refresh := fx.node("node-a").Status.Credential.ID, a.refresh
	a.mustEnroll(token) // retry after a lost response
	if again := fx.node("node-a").Status.Credential.ID; again != first {
		t.Errorf("retried enrollment created a new credential")
	}
	a.refresh = refresh
	if err := a.renew(); err != nil {
		t.Errorf("the first response's credential no longer works: %v", err)
	}
	_, err := thief.client.Enroll(t.Context(), thief.enrollment(token))
	wantCode(t, err, http.StatusForbidden, agentv1.CodeEnrollmentRefused)
	if len(fx.audited) != 1 || fx.audited[0].Outcome != audit.Rejected || fx.audited[0].Code != agentv1.CodeEnrollmentRefused || fx.audited[0].Address == "" {
		t.Errorf("audited: %+v", fx.audited)
	}
}

func TestEnrollRetryRequiresPrivateKey(t *testing.T) {
	fx := newFixture(t)
	token := fx.register("node-a")
	a, thief := fx.newAgent("node-a"), fx.newAgent("node-a")
	a.mustEnroll(token)
	req := thief.enrollment(token)
	req.PublicKey = a.enrollment(token).PublicKey
	for _, signature := range []string{req.Signature, ""} {
		req.Signature = signature
		if _, err := thief.client.Enroll(t.Context(), req); err == nil {
			t.Errorf("a used token and the node's public key were accepted with the signature %q", signature)
		}
	}
}

func TestEnrollRejectsInvalidTokens(t *testing.T) {
	fx := newFixture(t)
	token := fx.register("node-a")
	fx.register("node-b")
	for name, c := range map[string]struct{ node, token string }{
		"another node's token": {"node-b", token},
		"unknown node":         {"node-c", token},
		"wrong":                {"node-a", strings.Repeat("x", len(token))},
		"empty":                {"node-a", ""},
	} {
		a := fx.newAgent(c.node)
		_, err := a.client.Enroll(t.Context(), a.enrollment(c.token))
		if !protocol.HasCode(err, agentv1.CodeEnrollmentRefused) {
			t.Errorf("%s: %v", name, err)
		}
	}
	fx.clock.Advance(hub.EnrollmentTTL)
	a := fx.newAgent("node-a")
	_, err := a.client.Enroll(t.Context(), a.enrollment(token))
	wantCode(t, err, http.StatusForbidden, agentv1.CodeEnrollmentRefused)
}

func TestConcurrentEnrollHasOneWinner(t *testing.T) {
	fx := newFixture(t)
	token := fx.register("node-a")
	const n = 8
	var wg sync.WaitGroup
	won := make(chan *agent, n)
	for range n {
		a := fx.newAgent("node-a")
		wg.Go(func() {
			if _, err := a.client.Enroll(t.Context(), a.enrollment(token)); err == nil {
				won <- a
			} else if !protocol.HasCode(err, agentv1.CodeEnrollmentRefused) {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	if len(won) != 1 {
		t.Fatalf("%d agents were enrolled with one token", len(won))
	}
	a := <-won
	a.report(true)
}

func TestEnrollRejectsUnsupportedProtocol(t *testing.T) {
	fx := newFixture(t)
	a := fx.newAgent("node-a")
	for _, version := range []int{0, agentv1.ProtocolVersion + 1} {
		in := a.enrollment(fx.register("node-" + string(rune('b'+version))))
		in.ProtocolVersion = version
		_, err := a.client.Enroll(t.Context(), in)
		if e := wantCode(t, err, http.StatusUnprocessableEntity, agentv1.CodeProtocolUnsupported); !strings.Contains(e.Message, "freehold-agent 1.2.3") {
			t.Errorf("the message is %q", e.Message)
		}
	}
}

func TestEnrollReportsProtocolBeforeUnknownFields(t *testing.T) {
	fx := newFixture(t)
	for version, want := range map[int]string{
		agentv1.MinProtocolVersion - 1: agentv1.CodeProtocolUnsupported,
		agentv1.ProtocolVersion:        hubv1.CodeBadRequest,
		agentv1.ProtocolVersion + 1:    agentv1.CodeProtocolUnsupported,
	} {
		body := fmt.Sprintf(`{"node_id":"node-a","other_field":"x","protocol_version":%d}`, version)
		if _, got := fx.raw(http.MethodPost, "/agent/v1/enroll", "", body); got["code"] != want {
			t.Errorf("version %d: got %v, want code %s", version, got, want)
		}
	}
}

func TestEnrollValidation(t *testing.T) {
	fx := newFixture(t)
	token := fx.register("node-a")
	for name, change := range map[string]func(*agentv1.EnrollRequest){
		"node_id":      func(r *agentv1.EnrollRequest) { r.NodeID = "../x" },
		"boot_id":      func(r *agentv1.EnrollRequest) { r.BootID = "" },
		"boot_seq":     func(r *agentv1.EnrollRequest) { r.BootSeq = 0 },
		"public_key":   func(r *agentv1.EnrollRequest) { r.PublicKey = "AAAA" },
		"capabilities": func(r *agentv1.EnrollRequest) { r.Capabilities = make([]string, 1000) },
		"labels":       func(r *agentv1.EnrollRequest) { r.Labels = map[string]string{"": "x"} },
	} {
		a := fx.newAgent("node-a")
		in := a.enrollment(token)
		change(&in)
		_, err := a.client.Enroll(t.Context(), in)
		if e := wantCode(t, err, http.StatusUnprocessableEntity, hubv1.CodeValidationFailed); !strings.Contains(e.Message, name) {
			t.Errorf("%s: the message is %q", name, e.Message)
		}
	}
}

func TestEnrollFailuresAreRateLimited(t *testing.T) {
	fx := newFixture(t, func(c *agentapi.Config) { c.Limits = agentapi.Limits{Failures: 3, Every: time.Minute} })
	token := fx.register("node-a")
	a := fx.newAgent("node-a")
	for range 10 { // successes are not counted
		a.mustEnroll(token)
	}
	for range 3 {
		_, err := a.client.Enroll(t.Context(), a.enrollment("wrong"))
		wantCode(t, err, http.StatusForbidden, agentv1.CodeEnrollmentRefused)
	}
	_, err := a.client.Enroll(t.Context(), a.enrollment("wrong"))
	if e := wantCode(t, err, http.StatusTooManyRequests, hubv1.CodeRateLimited); e.RetryAfter != time.Minute {
		t.Errorf("retry after %v", e.RetryAfter)
	}
	a.mustEnroll(token) // the failures may be those of others behind the same address
	fx.newAgent("node-b").mustEnroll(fx.register("node-b"))
	fx.clock.Advance(time.Minute)
	_, err = a.client.Enroll(t.Context(), a.enrollment("wrong"))
	wantCode(t, err, http.StatusForbidden, agentv1.CodeEnrollmentRefused)
}

func TestEnrollManyFromOneAddress(t *testing.T) {
	fx := newFixture(t, func(c *agentapi.Config) { c.Limits = agentapi.Limits{Failures: 1, Every: time.Minute} })
	var wg sync.WaitGroup
	for i := range 30 {
		a := fx.newAgent(fmt.Sprintf("node-%d", i))
		token := fx.register(a.name)
		wg.Go(func() {
			if _, err := a.client.Enroll(t.Context(), a.enrollment(token)); err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
}

func TestReenrollRevokesCredentials(t *testing.T) {
	fx := newFixture(t)
	old := fx.online("node-a")
	token, e := fx.ledger.NewEnrollment(0)
	fx.update(func(tx store.Tx) error {
		_, err := fx.ledger.RenewEnrollment(tx, "node-a", e)
		return err
	})
	old.report(false) // an unused token revokes nothing
	fresh := fx.newAgent("node-a")
	fresh.boot.ID = "boot-of-the-other-disk"
	fresh.mustEnroll(token)
	_, err := old.client.Report(t.Context(), old.next(false))
	wantCode(t, err, http.StatusUnauthorized, agentv1.CodeNodeReplaced)
	wantCode(t, old.renew(), http.StatusUnauthorized, agentv1.CodeNodeReplaced)
	_, err = old.client.Commands(t.Context(), 0)
	wantCode(t, err, http.StatusUnauthorized, agentv1.CodeNodeReplaced)
	claimsNewKey := old.sessionRequest()
	claimsNewKey.PendingKey = fresh.enrollment(token).PublicKey
	_, err = old.client.Session(t.Context(), claimsNewKey, old.key)
	wantCode(t, err, http.StatusUnauthorized, hubv1.CodeUnauthorized)
	fresh.report(true)
}

func TestEnrollRejectsDeletingNode(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	version := fx.publish(content(1))
	fx.declare(mutation("node-a", "orders", hubv1.StateRunning, version))
	var token string
	fx.update(func(tx store.Tx) error {
		var e hub.Enrollment
		token, e = fx.ledger.NewEnrollment(0)
		if _, err := fx.ledger.RenewEnrollment(tx, "node-a", e); err != nil {
			return err
		}
		gone, err := fx.ledger.DeleteNode(tx, ledgerDeletion("node-a"))
		if gone {
			t.Error("the node had a stream to stop")
		}
		return err
	})
	b := fx.newAgent("node-a")
	_, err := b.client.Enroll(t.Context(), b.enrollment(token))
	wantCode(t, err, http.StatusConflict, hubv1.CodeNodeDeleting)
	if len(fx.audited) != 1 || fx.audited[0].Action != "enroll-agent" || fx.audited[0].Code != hubv1.CodeNodeDeleting || fx.audited[0].Principal != "" {
		t.Errorf("audited: %+v", fx.audited)
	}
	a.report(false)
}

func TestDeletionRevokesCredentials(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	fx.update(func(tx store.Tx) error {
		_, err := fx.ledger.DeleteNode(tx, ledgerDeletion("node-a"))
		return err
	})
	_, err := a.client.Report(t.Context(), a.next(false))
	wantCode(t, err, http.StatusUnauthorized, agentv1.CodeNodeDeleted)
	wantCode(t, a.renew(), http.StatusUnauthorized, agentv1.CodeNodeDeleted)

	// Requests from the old agent must not affect a new node with the same name.
	b := fx.online("node-a")
	fx.presence.Poll("node-a", fx.node("node-a").UID)
	_, err = a.client.Commands(t.Context(), 0)
	wantCode(t, err, http.StatusUnauthorized, agentv1.CodeNodeDeleted)
	if _, known := fx.presence.LastReport("node-a"); !known {
		t.Error("the old agent's request cleared the new agent's reports")
	}
	b.report(false)
}

func TestOnlyARecordedDeletionIsReported(t *testing.T) {
	fx := newFixture(t)
	lost, replaced := fx.online("lost"), fx.online("replaced")
	token, e := fx.ledger.NewEnrollment(0)
	fx.update(func(tx store.Tx) error {
		_, err := fx.ledger.RenewEnrollment(tx, "replaced", e)
		return err
	})
	successor := fx.newAgent("replaced")
	successor.mustEnroll(token)
	// This is what remains of a node after a restore from a backup that predates it.
	n := fx.node("lost")
	fx.update(func(tx store.Tx) error {
		n.Finalizers = nil
		if err := hub.Nodes.Update(tx, n); err != nil {
			return err
		}
		_, err := tx.Delete(hub.Nodes.Kind.Name, "lost", 0)
		return err
	})
	wantCode(t, lost.renew(), http.StatusUnauthorized, agentv1.CodeNotEnrolled)
	wantCode(t, replaced.renew(), http.StatusUnauthorized, agentv1.CodeNodeReplaced)

	namesake := fx.online("lost")
	for _, name := range []string{"lost", "replaced"} {
		fx.update(func(tx store.Tx) error {
			_, err := fx.ledger.DeleteNode(tx, ledgerDeletion(name))
			return err
		})
	}
	fx.restart()
	for a, want := range map[*agent]bool{lost: false, namesake: true, replaced: true, successor: true} {
		if got := fx.client().Deleted(t.Context(), a.sessionRequest()); got != want {
			t.Errorf("%s: Deleted = %v, want %v", a.name, got, want)
		}
	}
}
