package api_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/testkit/apitest"
)

func TestListOperations(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	fx.node("node-b")
	cfg := fx.config("command: one")
	declare := func(node, stream string, header ...string) string {
		t.Helper()
		return fx.put("/nodes/"+node+"/streams/"+stream+"/desired-state", object{"state": "running", "config_version": cfg}, header...).Want(202).Text("intent_id")
	}
	a1 := declare("node-a", "orders", "X-Correlation-ID", "c.1")
	a2 := declare("node-a", "orders", "X-Correlation-ID", "c.1")
	b1 := declare("node-b", "orders")
	a3 := declare("node-a", "invoices")
	fx.converge("node-a")
	r := fx.post(orders+"/actions/restart", nil).Want(202).Text("intent_id")
	list := func(query string) []string {
		t.Helper()
		return fx.get("/operations?" + query).Want(200).Column("intent_id")
	}
	for query, want := range map[string][]string{
		"":                                      {r, a3, b1, a2, a1},
		"node_id=node-a":                        {r, a3, a2, a1},
		"resource_id=orders":                    {r, b1, a2, a1},
		"resource_id=orders&node_id=node-b":     {b1},
		"operation=restart":                     {r},
		"operation=set_state":                   {a3, b1, a2, a1},
		"state=superseded":                      {a1},
		"state=accepted":                        {r, b1},
		"state=converged":                       {a3, a2},
		"correlation_id=c.1":                    {a2, a1},
		"correlation_id=c.1&state=superseded":   {a1},
		"node_id=none":                          {},
		"page=2&page_size=2":                    {b1, a2},
		"page=2&page_size=2&resource_id=orders": {a2, a1},
	} {
		if diff := cmp.Diff(want, list(query)); diff != "" {
			t.Errorf("%s: %s", query, diff)
		}
	}
	a := fx.get("/operations?page_size=2&node_id=node-a")
	if a.Field("total") != 4.0 || a.Field("page") != 1.0 || a.Field("page_size") != 2.0 {
		t.Errorf("%s", a.Body)
	}
	fx.get("/operations?state=done").WantHubError(422, "validation_failed", "state")
	fx.get("/operations?operation=delete").WantHubError(422, "validation_failed", "operation")
	fx.get("/operations/intent-9-9").WantHubError(404, "not_found")
	fx.delete("/operations/intent-9-9").WantHubError(404, "not_found")
}

func TestGetOperation(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	id := fx.run("node-a", "orders", cfg).Text("intent_id")
	get := func() *apitest.Response { t.Helper(); return fx.get("/operations/" + id).Want(200) }
	a := get()
	var keys []string
	for key := range a.Object() {
		keys = append(keys, key)
	}
	slices.Sort(keys)
	want := []string{
		"attempt", "attempts", "config_version", "convergence", "correlation_id", "created_at", "desired_state", "failure", "finished_at",
		"generation", "intent_id", "node_id", "observed", "operation", "operation_id", "principal", "resource_id", "retry", "state", "stream_id", "updated_at",
	}
	if diff := cmp.Diff(want, keys); diff != "" {
		t.Error(diff)
	}
	if a.Field("attempt") != nil || a.Field("attempts") != 0.0 || a.Field("retry.budget") != float64(hub.RetryBudget) || a.Field("retry.count") != 0.0 {
		t.Errorf("%s", a.Body)
	}
	commands := fx.poll("node-a")
	if a = get(); a.Text("attempt_id") != commands[0].AttemptID || a.Text("attempt.state") != "dispatched" || a.Text("attempt.dispatched_at") == "" || a.Text("convergence") != "applying" {
		t.Errorf("%s", a.Body)
	}
	fx.report("node-a", &agentv1.Report{Attempts: []agentv1.AttemptReport{{AttemptID: commands[0].AttemptID, State: hubv1.AttemptAcknowledged}}})
	if a = get(); a.Text("attempt.state") != "acknowledged" || a.Text("attempt.acknowledged_at") == "" {
		t.Errorf("%s", a.Body)
	}
	fx.report("node-a", &agentv1.Report{Attempts: []agentv1.AttemptReport{{AttemptID: commands[0].AttemptID, State: hubv1.AttemptFailed,
		Failure: &hubv1.Failure{Class: hubv1.ClassConfigRejected, Code: "invalid_config", Message: "no such input"}}}})
	a = get()
	failure := object{"class": "config_rejected", "code": "invalid_config", "message": "no such input"}
	if diff := cmp.Diff(any(failure), a.Field("failure")); diff != "" || a.Text("state") != "blocked" || a.Text("convergence") != "blocked" || a.Text("attempt.state") != "failed" {
		t.Errorf("%s %s", diff, a.Body)
	}
	if diff := cmp.Diff(any(failure), a.Field("attempt.result")); diff != "" {
		t.Error(diff)
	}
}

func TestCancelBeforeDispatch(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	id := fx.run("node-a", "orders", cfg).Text("intent_id")
	a := fx.delete("/operations/"+id, "X-Correlation-ID", "stop-it").Want(200)
	if a.Text("state") != "canceled" || a.Text("convergence") != "blocked" || a.Text("intent_id") != id {
		t.Errorf("%s", a.Body)
	}
	if commands := fx.poll("node-a"); len(commands) != 0 {
		t.Errorf("canceled intent was dispatched: %v", commands)
	}
	s := fx.get(orders)
	if s.Text("convergence") != "blocked" || s.Text("convergence_reason") != "canceled" || s.Text("desired.state") != "running" {
		t.Errorf("%s", s.Body)
	}
	again := fx.delete("/operations/"+id).WantHubError(409, "operation_terminal")
	if again.Text("details.state") != "canceled" {
		t.Errorf("%s", again.Body)
	}
	// The next write unblocks the stream.
	fx.run("node-a", "orders", cfg)
	fx.converge("node-a")
	if s := fx.get(orders); s.Text("convergence") != "in_sync" || s.Field("desired.generation") != 2.0 {
		t.Errorf("%s", s.Body)
	}
}

func TestCancelAfterDispatch(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	id := fx.run("node-a", "orders", cfg).Text("intent_id")
	commands := fx.poll("node-a")
	a := fx.delete("/operations/" + id).Want(200)
	if a.Text("state") != "canceled" || a.Text("attempt.state") != "dispatched" || a.Text("attempt_id") != commands[0].AttemptID {
		t.Errorf("%s", a.Body)
	}
	fx.report("node-a", &agentv1.Report{
		Streams:  []agentv1.StreamReport{{StreamID: "orders", State: hubv1.StateRunning, Generation: 1, ConfigVersion: cfg}},
		Attempts: []agentv1.AttemptReport{{AttemptID: commands[0].AttemptID, State: hubv1.AttemptSucceeded}},
	})
	a = fx.get("/operations/" + id).Want(200)
	if a.Text("attempt.state") != "succeeded" || a.Text("state") != "canceled" {
		t.Errorf("the outcome: %s", a.Body)
	}
	// Cancellation does not undo the change.
	if s := fx.get(orders); s.Text("observed.state") != "running" || s.Text("convergence") != "in_sync" {
		t.Errorf("%s", s.Body)
	}
}

func TestCancelEndedOperation(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	first := fx.run("node-a", "orders", cfg).Text("intent_id")
	second := fx.run("node-a", "orders", cfg).Text("intent_id")
	fx.converge("node-a")
	for id, state := range map[string]string{first: "superseded", second: "converged"} {
		a := fx.delete("/operations/"+id).WantHubError(409, "operation_terminal")
		if a.Text("details.state") != state || a.Text("details.intent_id") != id {
			t.Errorf("%s", a.Body)
		}
	}
}

func TestOperationsOutliveNode(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	id := fx.run("node-a", "orders", fx.config("command: one")).Text("intent_id")
	fx.send("admin", "DELETE", "/nodes/node-a?force=true", nil).Want(202)
	a := fx.get("/operations/" + id).Want(200)
	if state := a.Text("state"); state == "accepted" || a.Text("node_id") != "node-a" {
		t.Errorf("%s", a.Body)
	}
	if n := len(fx.get("/operations?node_id=node-a").Column("intent_id")); n != 1 {
		t.Errorf("%d operations", n)
	}
}

func TestOperationOrderIsStable(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	cfg := fx.config("command: one")
	var want []string
	for i := range 25 {
		want = append(want, fx.run("node-a", fmt.Sprintf("s%d", i%3), cfg).Text("intent_id"))
	}
	slices.Reverse(want)
	var got []string
	for page := 1; page <= 5; page++ {
		a := fx.get(fmt.Sprintf("/operations?page_size=6&page=%d", page))
		var items struct {
			Items []struct {
				ID string `json:"operation_id"`
			}
		}
		if err := json.Unmarshal(a.Body, &items); err != nil {
			t.Fatal(err)
		}
		for _, i := range items.Items {
			got = append(got, i.ID)
		}
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Error(diff)
	}
}
