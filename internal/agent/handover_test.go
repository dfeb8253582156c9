package agent_test

import (
	"testing"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/hubtest"
)

func TestFirstReportShowsAdoptedStreamsRunning(t *testing.T) {
	h, n := hubtest.New(t), newNode(t)
	h.Publish("cfg-1", hubv1.EngineBenthos, "one")
	h.Publish("cfg-2", hubv1.EngineNode, "labels: {site: berlin}")
	n.start(h)
	h.AwaitAttempt(h.Send("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	h.AwaitAttempt(h.Send(hubv1.NodeConfig, 1, hubv1.StateRunning, "cfg-2", ""))
	run := n.engine.run("orders")
	n.mustStop()
	boot := h.Boot()
	n.runWith(n.config(h))
	h.AwaitBoot(boot + 1)
	for _, s := range h.FirstReport() {
		if s.State != hubv1.StateRunning {
			t.Errorf("%s is %s in the first report", s.StreamID, s.State)
		}
	}
	if n.engine.run("orders") != run || len(h.FirstReport()) != 2 {
		t.Errorf("the engine saw %v, and the hub %+v", n.engine.log, h.FirstReport())
	}
}

func TestStreamStoppedOnExitRunsAgain(t *testing.T) {
	h, n := hubtest.New(t), newNode(t)
	h.Publish("cfg-1", hubv1.EngineBenthos, "one")
	n.engine = newFakeEngine()
	config := n.config(h)
	config.StopStreamsOnExit = true
	n.runWith(config)
	h.AwaitAttempt(h.Send("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	n.mustStop()
	if n.engine.run("orders") != nil {
		t.Fatal("the agent left a run behind")
	}
	n.runWith(config)
	n.untilRunning("orders")
	h.AwaitStream("orders", "to run", func(s agentv1.StreamReport) bool { return s.State == hubv1.StateRunning && s.Error == nil })
}
