package agent_test

import (
	"fmt"
	"testing"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent"
	"freehold.dev/freehold/internal/agent/hubtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestOnlyDeletionRemovesStreams(t *testing.T) {
	h, n := hubtest.New(t), newNode(t)
	h.Publish("cfg-1", hubv1.EngineBenthos, "one")
	n.start(h)
	h.AwaitAttempt(h.Send("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	reject := func(status int, code string, want hubv1.State) {
		t.Helper()
		h.FailWith(status, code)
		wait.Until(t, "the stream is "+string(want)+" after "+code, func() (string, bool) {
			s, err := agent.ReadStatus(t.Context(), n.data)
			return fmt.Sprintf("%+v, %v", s, err), err == nil && s.Hub.Code == code && s.Streams[0].State == want
		})
	}
	reject(401, agentv1.CodeNotEnrolled, hubv1.StateRunning)
	reject(401, hubv1.CodeUnauthorized, hubv1.StateRunning)
	reject(503, hubv1.CodeRepositoryUnavailable, hubv1.StateRunning)
	reject(401, agentv1.CodeNodeDeleted, hubv1.StateAbsent)
	if n.engine.run("orders") != nil {
		t.Error("the stream still runs")
	}
	n.mustStop()
	h.FailWith(503, hubv1.CodeRepositoryUnavailable)
	n.start(h)
	reject(503, hubv1.CodeRepositoryUnavailable, hubv1.StateAbsent)
}
