package agentapi_test

import (
	"encoding/base64"
	"encoding/json"
	"net/http"
	"net/url"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/agentapi"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/apitest"
)

// send sends arbitrary bytes, and fails on a server error or a malformed error response.
func send(t *testing.T, fx *fixture, method, path, authorization string, body []byte) (int, map[string]any) {
	t.Helper()
	var header []string
	if authorization != "" {
		header = []string{"Authorization", authorization}
	}
	resp := apitest.Client{T: t, Handler: fx.handler}.Do(method, path, body, header...)
	if resp.Status >= 500 {
		t.Fatalf("%s %s with %q: %d %s", method, path, body, resp.Status, resp.Body)
	}
	var out map[string]any
	if resp.Status != http.StatusNoContent {
		out = resp.Object()
	}
	if resp.Status >= 400 && (out["code"] == "" || out["message"] == "" || out["correlation_id"] == "") {
		t.Fatalf("%d %s", resp.Status, resp.Body)
	}
	return resp.Status, out
}

func FuzzReport(f *testing.F) {
	fx := newFixture(f)
	a := fx.online("node-a")
	i := fx.declare(mutation("node-a", "orders", hubv1.StateRunning, fx.publish(content(1))))
	command := a.poll().Commands[0]
	bearer := "Bearer " + fx.tokenOf(a)
	full := a.next(true, running("orders", i.Generation, "cfg-1"), agentv1.StreamReport{
		StreamID: hubv1.NodeConfig, State: hubv1.StateFailed, CompletedActions: []string{"x"}, InterruptedActions: []string{"y"},
		Error: &hubv1.Failure{Class: hubv1.ClassCapacity, Code: "disk_full", Message: "m"}, Metrics: &hubv1.Metrics{LagMessages: -1},
	})
	full.Attempts = []agentv1.AttemptReport{{AttemptID: command.AttemptID, State: hubv1.AttemptAcknowledged}}
	for _, seed := range []string{
		encode(f, full), encode(f, a.next(false)), `{}`, ``, `null`, `[]`, `{"streams":[null]}`,
		`{"boot_id":"boot-node-a-1","boot_seq":1,"report_seq":9223372036854775807,"full":true,"streams":[{"stream_id":"a","state":"running","generation":9223372036854775807}]}`,
		`{"boot_id":"boot-node-a-1","boot_seq":1,"report_seq":1e2}`, `{"streams":[{"error":{"class":"ambiguous","code":"\ud800"}}]}`,
	} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		status, out := send(t, fx, "POST", "/agent/v1/reports", bearer, body)
		if status == http.StatusOK {
			// An accepted report must be from this boot, and its replay must be rejected.
			var r agentv1.Report
			if err := json.Unmarshal(body, &r); err != nil || r.BootID != a.boot.ID || r.BootSeq != a.boot.Seq || int64(out["accepted_seq"].(float64)) < 1 {
				t.Fatalf("accepted %q with %v", body, out)
			}
			if status, out := send(t, fx, "POST", "/agent/v1/reports", bearer, body); status != http.StatusConflict || out["code"] != agentv1.CodeStaleReport {
				t.Fatalf("accepted %q twice: %d %v", body, status, out)
			}
		}
		if err := fx.store.View(t.Context(), func(r store.Reader) error {
			n, err := hub.Nodes.Get(r, "node-a")
			if err == nil && (n.Status.Boot != a.boot || n.Status.Presence != hubv1.PresenceOnline) {
				t.Errorf("%q changed the node status to %+v", body, n.Status)
			}
			return err
		}); err != nil {
			t.Fatal(err)
		}
	})
}

func FuzzEnrollment(f *testing.F) {
	fx := newFixture(f, func(c *agentapi.Config) { c.Limits = agentapi.Limits{Failures: 1 << 30, Every: time.Nanosecond} })
	a := fx.newAgent("node-a")
	good := a.enrollment(fx.register("node-a"))
	wrong := good
	wrong.EnrollmentToken = "wrong"
	for _, seed := range []string{encode(f, wrong), `{}`, `null`, `{"labels":{"a":null}}`, `{"boot_seq":-1}`, `{"node_id":"node-a","capabilities":[""]}`} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		if status, out := send(t, fx, "POST", "/agent/v1/enroll", "", body); status < 400 {
			t.Fatalf("enrolled by %q: %v", body, out)
		}
	})
}

func FuzzSession(f *testing.F) {
	fx := newFixture(f, func(c *agentapi.Config) { c.Limits = agentapi.Limits{Failures: 1 << 30, Every: time.Nanosecond} })
	a := fx.online("node-a")
	in := a.sessionRequest()
	_, out := fx.session(in)
	in.Challenge = out["details"].(map[string]any)["challenge"].(string)
	in.Signature = base64.StdEncoding.EncodeToString(make([]byte, 64))
	for _, seed := range []string{encode(f, a.sessionRequest()), encode(f, in), `{}`, `null`, `{"refresh_credential":"a.b.c"}`} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		if status, out := send(t, fx, "POST", "/agent/v1/session", "", body); status < 400 {
			t.Fatalf("a session without a signature, by %q: %v", body, out)
		}
	})
}

func FuzzLogResponse(f *testing.F) {
	fx := newFixture(f)
	a := fx.online("node-a")
	bearer := "Bearer " + fx.tokenOf(a)
	for _, seed := range []string{`{"lines":[{"time":"2026-01-01T00:00:00Z","source":"stdout","text":"x"}],"next":3}`, `{"lines":null,"next":0,"error":"no"}`, `{}`, `null`} {
		f.Add("some-id", []byte(seed))
	}
	f.Add("../x%2f", []byte(`{}`))
	f.Fuzz(func(t *testing.T, id string, body []byte) {
		if !urlSafe(id) {
			return
		}
		if status, _ := send(t, fx, "POST", "/agent/v1/requests/"+id, bearer, body); status < 400 {
			t.Fatalf("unsolicited response accepted with status %d", status)
		}
	})
}

func FuzzPoll(f *testing.F) {
	fx := newFixture(f)
	a := fx.online("node-a")
	bearer := "Bearer " + fx.tokenOf(a)
	for _, seed := range []string{"0s", "1ns", "-1s", "1h", "x", "%zz", "", "1e9s", "14s&ns", "0s&wait=x&y", "9223372036854775807ns"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, wait string) {
		if !urlSafe(wait) {
			wait = url.QueryEscape(wait)
		}
		// The input can add or repeat parameters. ParseQuery returns the valid ones even if it fails.
		query, _ := url.ParseQuery("wait=" + wait)
		for _, value := range query["wait"] {
			if d, err := time.ParseDuration(value); err == nil && d > time.Millisecond {
				return // the poll would block
			}
		}
		send(t, fx, "GET", "/agent/v1/commands?wait="+wait, bearer, nil)
	})
}

func FuzzBearer(f *testing.F) {
	fx := newFixture(f)
	a := fx.online("node-a")
	good := "Bearer " + fx.tokenOf(a)
	for _, seed := range []string{"", "Bearer", "Bearer a.b.c", "Basic x", "Bearer " + a.refresh, good[:len(good)-1], good + "x", "bearer  eyJhbGciOiJub25lIn0.e30."} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, authorization string) {
		if authorization == good {
			return
		}
		status, out := send(t, fx, "GET", "/agent/v1/commands", authorization, nil)
		if status != http.StatusUnauthorized && fx.bearerToken(authorization) != fx.bearerToken(good) {
			t.Fatalf("%q was authenticated: %d %v", authorization, status, out)
		}
	})
}
