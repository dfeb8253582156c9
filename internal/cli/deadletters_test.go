package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
)

// serveNext responds to the next request, and returns it.
func (a *testAgent) serveNext(response agentv1.Response) agentv1.Request {
	a.t.Helper()
	got, err := a.Commands(a.t.Context(), 5*time.Second)
	must(a.t, err)
	must(a.t, a.Respond(a.t.Context(), got.Requests[0].RequestID, response))
	return got.Requests[0]
}

func TestDeadLetterCommands(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		s.ok("run", "stream", "local/orders", "-f", "orders.yaml")
		local.converge("orders")
		for format, output := range map[string]string{"raw": "\x1b[2J\xff", "wide": `\x1b[2J\xff`} {
			j := s.background("get", "dead-letters", "local/orders", "7", "-o", format)
			local.serveNext(agentv1.Response{DeadLetter: &hubv1.DeadLetter{ID: 7, Size: 5, Content: []byte("\x1b[2J")}})
			if r := local.serveNext(agentv1.Response{DeadLetter: &hubv1.DeadLetter{ID: 7, Size: 5, Content: []byte{0xff}}}); r.Offset != 4 {
				t.Errorf("second request = %+v", r)
			}
			j.exits(t, 0)
			has(t, j.out.String(), output)
		}

		j := s.background("get", "dead-letters", "orders", "-n", "local", "-o", "name")
		local.serveNext(agentv1.Response{DeadLetters: hubv1.DeadLetterList{Items: []hubv1.DeadLetter{{ID: 7}}, Next: 7}})
		local.serveNext(agentv1.Response{DeadLetters: hubv1.DeadLetterList{Items: []hubv1.DeadLetter{{ID: 9}}}})
		j.exits(t, 0)
		want(t, j.out.String(), "7", "9")

		cause := strings.Repeat("context: ", 30) + "violates check constraint"
		j = s.background("get", "dead-letters", "local/orders")
		local.serveNext(agentv1.Response{DeadLetters: hubv1.DeadLetterList{Items: []hubv1.DeadLetter{{ID: 7, Error: cause}}}})
		j.exits(t, 0)
		has(t, j.out.String(), cause)

		j = s.background("replay", "dead-letters", "local/orders", "--all")
		local.serveNext(agentv1.Response{Change: hubv1.BacklogChange{Messages: 2, Through: 9, Unfinished: true}})
		if r := local.serveNext(agentv1.Response{Change: hubv1.BacklogChange{Messages: 1}}); r.Selection.Through != 9 {
			t.Errorf("second request = %+v", r)
		}
		j.exits(t, 0)
		has(t, j.out.String(), "3 dead letters queued")

		j = s.background("purge", "dead-letters", "local/orders", "1", "2")
		local.serveNext(agentv1.Response{Change: hubv1.BacklogChange{Messages: 1}})
		j.exits(t, 1)

		has(t, s.fails("purge", "dead-letters", "local/orders"), "either IDs or --all")
		has(t, s.fails("purge", "dead-letters", "local/orders", "--all"), "nothing was changed")
		go local.Commands(t.Context(), 5*time.Second) // takes the request, but never responds
		has(t, s.fails("purge", "dead-letters", "local/orders", "--all"), "may have carried out")
	})
}

func TestDeletedStreamShowsItsBacklog(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		s.ok("run", "stream", "local/orders", "-f", "orders.yaml")
		backlog := hubv1.Backlog{Buffer: hubv1.QueueDepth{Messages: 321, Bytes: 4096}}
		local.report(hubv1.AttemptSucceeded, agentv1.StreamReport{StreamID: "orders", Metrics: &hubv1.Metrics{Flow: &hubv1.Flow{Received: 654}, Backlog: backlog}})
		has(t, s.ok("describe", "stream", "local/orders"), "654", "321 messages")
		has(t, s.ok("delete", "stream", "local/orders", "--dry-run"), "keeps 321 buffered messages")
		j := s.background("delete", "stream", "local/orders")
		local.report(hubv1.AttemptSucceeded, agentv1.StreamReport{
			StreamID: "orders", Backlog: backlog, Conditions: []hubv1.StreamCondition{{Type: hubv1.ConditionBufferStranded}},
		})
		j.exits(t, 0)
		has(t, s.ok("get", "streams"), "BufferStranded")
		has(t, s.ok("status"), "BufferStranded")
		has(t, s.ok("top", "streams"), "321")
		want(t, s.ok("get", "streams", "-o", "name"), "stream/local/orders")
		want(t, s.ok("get", "streams", "-o", "name", "--field-selector", "spec.state!=absent"))
		has(t, s.ok("get", "streams", "-o", "json"), "BufferStranded")
		watch := s.background("get", "streams", "-w")
		<-time.After(time.Second)
		has(t, watch.out.String(), "BufferStranded")
		has(t, s.fails("describe", "stream", "local/orders"), "keeps 321 buffered messages")
		has(t, s.fails("delete", "node", "local"), "local/orders has 321 buffered messages")
		enroll := s.background("enroll", "node", "local")
		enroll.exits(t, 0)
		has(t, enroll.err.String(), "on the current one: stream local/orders has 321 buffered messages")
		has(t, s.ok("enroll", "node", "local", "-o", "jsonpath={.warning}"), "321 buffered messages")
		s.ok("start", "stream", "local/orders")
	})
}

func TestExportWithDeletedStreamApplies(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		s.ok("run", "stream", "local/orders", "-f", "orders.yaml")
		local.converge("orders")
		j := s.background("delete", "stream", "local/orders")
		local.report(hubv1.AttemptSucceeded, agentv1.StreamReport{StreamID: "orders", Conditions: []hubv1.StreamCondition{{Type: hubv1.ConditionDeadLetters}}})
		j.exits(t, 0)
		file := filepath.Join(t.TempDir(), "export.yaml")
		export := func() { must(t, os.WriteFile(file, []byte(s.ok("get", "streams", "-o", "yaml")), 0o600)) }
		export()
		for _, verb := range []string{"apply", "diff", "delete"} {
			want(t, s.ok(verb, "-f", file))
		}
		s.ok("run", "stream", "local/other", "-f", "orders.yaml")
		export()
		want(t, s.ok("apply", "-f", file), "stream/local/other unchanged")
		has(t, s.fails("describe", "stream", "local/orders"), "it was deleted")
	})
}
