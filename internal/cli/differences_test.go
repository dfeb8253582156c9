package cli

import (
	"testing"
	"testing/synctest"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
)

// reportAhead reports a generation that the server has no record of. content belongs to version.
func (a *testAgent) reportAhead(stream string, state hubv1.State, version, content string) {
	a.t.Helper()
	target := hubv1.StreamTarget{State: state, ConfigVersion: version, ConfigDigest: hubv1.Digest(content)}
	a.send(agentv1.Report{Streams: []agentv1.StreamReport{{
		StreamID: stream, State: state, Generation: 9, Target: target, ConfigVersion: version, ConfigDigest: target.ConfigDigest,
	}}})
}

// serveConfig responds to the next request for a config.
func (a *testAgent) serveConfig(content string) {
	a.t.Helper()
	fetched, err := a.Commands(a.t.Context(), 5*time.Second)
	if err != nil || len(fetched.Requests) != 1 || fetched.Requests[0].Kind != agentv1.RequestConfig {
		a.t.Fatalf("Commands() = %+v, %v; want one request for a config", fetched, err)
	}
	config := &agentv1.ConfigContent{Engine: hubv1.EngineProcess, Content: content}
	must(a.t, a.Respond(a.t.Context(), fetched.Requests[0].RequestID, agentv1.Response{Lines: []hubv1.LogLine{}, Config: config}))
}

func (a *testAgent) expectNoCommand() {
	a.t.Helper()
	synctest.Wait()
	if fetched, err := a.Commands(a.t.Context(), time.Second); err != nil || len(fetched.Commands) > 0 {
		a.t.Fatalf("Commands() = %+v, %v; want none", fetched, err)
	}
}

const lostConfig = "command: /bin/lost\n"

func TestResolveDifferences(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		for _, stream := range []string{"restarted", "stopped", "removed"} {
			s.ok("run", "stream/local/"+stream, "-f", "ticker.yaml")
			local.converge(stream)
		}
		local.reportAhead("restarted", hubv1.StateRunning, "cfg-1", processConfig)
		local.reportAhead("stopped", hubv1.StateStopped, "cfg-1", processConfig)
		local.reportAhead("removed", hubv1.StateAbsent, "cfg-1", processConfig)
		local.reportAhead("unwanted", hubv1.StateRunning, "cfg-1", processConfig)
		s.ok("wait", "stream/local/restarted", "--timeout=0")
		text := s.transcript("get differences", "accept", "enforce --all --dry-run", "accept stream-local:stopped stream-local:removed")
		local.expectNoCommand()

		text += s.transcript("enforce --all", "get streams -o name", "accept --all")
		local.converge("unwanted")
		if c := local.commands["unwanted"]; c.State != hubv1.StateAbsent || c.Generation != 10 {
			t.Errorf("command for the unwanted stream: %+v", c)
		}
		golden(t, "differences", text)
	})
}

func TestAcceptRecoversLostConfig(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		s.ok("rollout", "start", "orders", "-f", "ticker.yaml", "-l", "site")
		<-time.After(time.Second)
		local.converge("orders")
		local.reportAhead("orders", hubv1.StateRunning, "cfg-2", lostConfig)
		<-time.After(time.Second)
		has(t, s.ok("get", "rollout", "orders", "-o", "jsonpath={.status.message}"), "newer than the server's database")

		has(t, s.fails("restart", "stream/local/orders"), "the node has a newer config")

		j := s.background("accept", "--all")
		local.serveConfig("command: /bin/other\n")
		j.exits(t, 1, "node local sent another config")

		j = s.background("accept", "--all")
		local.serveConfig("commander: /bin/lost\n")
		j.exits(t, 1, "invalid configuration")

		j = s.background("accept", "--all")
		local.serveConfig(lostConfig)
		j.exits(t, 0)
		has(t, j.out.String(), "pause rollout orders")
		local.expectNoCommand()
		s.ok("wait", "stream/local/orders", "--timeout=0")
		has(t, s.ok("export", "config-version", "cfg-2"), lostConfig)
		want(t, s.ok("get", "rollout", "orders", "-o", "jsonpath={.spec.state}"), "paused")
		has(t, s.ok("create", "config-version", "-f", "orders.yaml"), "cfg-3")

		// Here the name has been given to other content, so the stream has to restart.
		local.reportAhead("rides", hubv1.StateRunning, "cfg-3", lostConfig)
		has(t, s.ok("accept", "--all"), "reboot Stream local/rides")
		local.converge("rides")
		if c := local.commands["rides"]; c.ConfigVersion != "cfg-2" || c.Generation != 10 {
			t.Errorf("command for the renamed config: %+v", c)
		}
	})
}
