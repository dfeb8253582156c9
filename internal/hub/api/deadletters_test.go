package api_test

import (
	"context"
	"strings"
	"testing"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub/api"
	"freehold.dev/freehold/internal/kernel/store"
)

func (l *live) Call(_ context.Context, _ string, r agentv1.Request) (agentv1.Response, error) {
	if l.call == nil {
		return agentv1.Response{}, api.ErrNodeUnavailable
	}
	return l.call(r)
}

func newOrdersFixture(t *testing.T) *fixture {
	fx := newFixture(t)
	fx.node("node-a")
	fx.run("node-a", "orders", fx.config("x"))
	fx.converge("node-a")
	return fx
}

func TestReadDeadLetters(t *testing.T) {
	fx := newOrdersFixture(t)
	const list = orders + "/dead-letters"
	fx.send("edit", "GET", list, nil).WantHubError(503, "node_unavailable")
	letter := hubv1.DeadLetter{ID: 7, Preview: "payload\x1b", Metadata: map[string]string{"k": "\u009b"}}
	fx.live.call = func(r agentv1.Request) (agentv1.Response, error) {
		if r.ID == letter.ID {
			return agentv1.Response{DeadLetter: new(letter)}, nil
		}
		return agentv1.Response{DeadLetters: hubv1.DeadLetterList{Items: []hubv1.DeadLetter{letter}}}, nil
	}
	for _, path := range []string{list, list + "/7"} {
		fx.get(path).WantHubError(403, "forbidden")
		if body := string(fx.send("edit", "GET", path, nil).Want(200).Body); !strings.Contains(body, `payload\\x1b`) || strings.Contains(body, "\u009b") {
			t.Errorf("%s is not escaped: %s", path, body)
		}
	}
	fx.send("edit", "GET", list+"/8", nil).WantHubError(404, "not_found")
	fx.send("edit", "GET", "/nodes/node-a/streams/none/dead-letters", nil).WantHubError(404, "not_found")
	log := string(fx.send("admin", "GET", "/audit", nil).Want(200).Body)
	if !strings.Contains(log, "list-dead-letters") || !strings.Contains(log, "get-dead-letter") || strings.Contains(log, "payload") {
		t.Errorf("audit log: %s", log)
	}
	fx.store.update.Store(new(store.ErrFull))
	fx.send("edit", "GET", list, nil).Want(503) // no read without an audit entry
}

func TestChangeBacklog(t *testing.T) {
	fx := newOrdersFixture(t)
	all := object{"all": true}
	for route, kind := range map[string]string{
		"/dead-letters/replay": agentv1.RequestReplay, "/dead-letters/purge": agentv1.RequestPurge, "/buffer/purge": agentv1.RequestPurgeBuffer,
	} {
		var got []agentv1.Request
		respond := func(response agentv1.Response, err error) {
			fx.live.call = func(r agentv1.Request) (agentv1.Response, error) {
				got = append(got, r)
				return response, err
			}
		}
		respond(agentv1.Response{Change: hubv1.BacklogChange{Messages: 3}}, nil)
		fx.send("view", "POST", orders+route, all).WantHubError(403, "forbidden")
		for _, body := range []object{{}, {"all": true, "ids": []int{1}}, {"ids": []int{0}}, {"ids": []int{1}, "through": 1}, {"all": true, "through": -1}} {
			fx.post(orders+route, body).WantHubError(422, "validation_failed")
		}
		for range 2 {
			if a := fx.post(orders+route, all, "Idempotency-Key", "k").Want(200); a.Field("messages") != 3.0 {
				t.Errorf("%s: %s", route, a.Body)
			}
		}
		if len(got) != 1 || got[0].Kind != kind || got[0].StreamID != "orders" || !got[0].Selection.All {
			t.Errorf("%s sent %+v", route, got)
		}
		respond(agentv1.Response{}, api.ErrNodeUnavailable)
		fx.post(orders+route, all).WantHubError(503, "node_unavailable")
		respond(agentv1.Response{}, api.ErrNoResponse)
		fx.post(orders+route, all).WantHubError(504, "outcome_unknown")
		respond(agentv1.Response{Error: "disk is full"}, nil)
		fx.post(orders+route, all).WantHubError(409, "conflict")
	}
}

func TestBacklogHoldsUpNodeDeletion(t *testing.T) {
	fx := newOrdersFixture(t)
	stranded := hubv1.StreamCondition{Type: hubv1.ConditionBufferStranded}
	reportAbsent := func(stream string, generation int64, conditions ...hubv1.StreamCondition) {
		fx.report("node-a", &agentv1.Report{Full: true, Streams: []agentv1.StreamReport{
			{StreamID: stream, State: hubv1.StateAbsent, Generation: generation, Conditions: conditions},
		}})
	}
	fx.live.metrics["node-a/orders"] = api.StreamMetrics{Counters: hubv1.Metrics{Backlog: hubv1.Backlog{Buffer: hubv1.QueueDepth{Messages: 1}}}}
	fx.delete("/nodes/node-a").WantHubError(409, "conflict")
	clear(fx.live.metrics)
	reportAbsent("undeclared", 0, stranded)
	fx.delete("/nodes/node-a").WantHubError(409, "conflict")
	reportAbsent("undeclared", 0)
	fx.delete("/nodes/node-a").Want(202)

	reportAbsent("orders", 2, stranded)
	if fx.delete("/nodes/node-a").Want(202).Field("deleted") == true {
		t.Fatal("the node was deleted with the messages that its stream left")
	}
	reportAbsent("orders", 2)
	if fx.delete("/nodes/node-a").Want(202).Field("deleted") != true {
		t.Error("the node remains after the purge")
	}
}
