package cli

import (
	"net/http"
	"strings"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/server/servertest"
)

func TestStreamCommands(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		text := s.transcript("get streams", "run stream orders --node local -f orders.yaml", "run stream/local/ticker -f ticker.yaml", "run stream far/orders --config-version cfg-1")
		local.report(hubv1.AttemptSucceeded, agentv1.StreamReport{StreamID: "orders", Metrics: &hubv1.Metrics{InputMessages: 1_199_000, OutputMessages: 14_997}})
		local.fail("ticker")
		local.report(hubv1.AttemptSucceeded, agentv1.StreamReport{StreamID: "orders", Metrics: &hubv1.Metrics{
			InputMessages: 1_200_000, OutputMessages: 15_000, Errors: 3, LagMessages: -1, UptimeSeconds: 80, CPUSeconds: 1.5, MemoryBytes: 48 << 20,
		}})
		golden(t, "stream", text+s.transcript("get streams", "get streams -n local -o wide", "get streams --field-selector status.convergence=blocked -o name",
			"describe stream orders --node local", "describe stream local/ticker", "get stream local/orders -o yaml", "explain stream.spec",
			"top streams", "top stream local/orders --sort cpu", "top stream local/none",
			"stop stream local/orders", "start stream local/orders --if-generation 1", "restart stream local/orders", "start stream local/orders", "restart stream local/orders",
			"rollback stream local/orders", "delete stream orders -n local --if-generation 1", "delete stream orders -n local --wait=false",
			"stop stream local/none", "delete stream local/none", "wait stream/local/none", "run stream orders -f orders.yaml", "run stream local/orders",
			"run stream local/x -f odd.yaml", "run stream local/x -f none.yaml", "run stream far/orders -n local -f orders.yaml", "run stream nowhere/orders -f orders.yaml",
			"run stream local/orders -f orders.yaml --if-generation 0", "get streams --field-selector status.convergence=broken",
			"run stream local/x -f orders.yaml --config-version cfg-1"))
	})
}

func TestStreamNames(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, _ *testAgent) {
		s.file("stream/orders.yaml", benthosConfig)
		for _, name := range []string{"stream orders", "stream local/orders", "stream/orders", "stream/local/orders"} {
			has(t, s.ok(strings.Fields("run "+name+" -n local -f stream/orders.yaml")...), "stream local/orders:")
			has(t, s.ok(strings.Fields("run -f stream/orders.yaml --node local "+name)...), "stream local/orders:")
		}
		for _, name := range []string{"", "far/orders", "/orders", "local/", "a/b/c", "stream/local"} {
			has(t, s.fails("stop", "stream", name, "-n", "local"), "for usage")
		}
	})
}

func TestDeleteAndRecreateStream(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		s.ok("run", "stream", "local/orders", "-f", "orders.yaml")
		local.converge("orders")
		s.stdin = s.ok("get", "streams", "-o", "yaml")
		j := s.background("delete", "-f", "-")
		want(t, s.ok("get", "streams", "-o", "name"), "stream/local/orders")
		has(t, s.fails("apply", "-f", "-"), "being deleted")
		has(t, s.fails("patch", "stream/local/orders", "-p", "spec: {configVersion: cfg-1}"), "absent")
		local.converge("orders")
		j.exits(t, 0)
		want(t, j.out.String(), "stream/local/orders is being deleted", "stream/local/orders deleted")
		want(t, s.ok("get", "streams", "-o", "name"))
		want(t, s.ok("get", "streams", "--show-deleted", "-o", "name"), "stream/local/orders")
		has(t, s.fails("get", "stream/local/orders"), "not found")
		want(t, s.ok("apply", "-f", "-"), "stream/local/orders created")
	})
}

func TestNodeCommands(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, _ *testAgent) {
		s.ok("run", "stream", "local/orders", "-f", "orders.yaml")
		s.ok("run", "stream", "far/orders", "-f", "orders.yaml")
		servertest.Put(t, s.server, hub.Nodes, "far", func(n *hub.Node) {
			n.Status.Conditions = []hubv1.NodeCondition{{Type: hubv1.ConditionIdentityConflict, Message: "two agents use this identity", Since: time.Now(), LastSeen: time.Now()}}
		})
		golden(t, "node", s.transcript("get nodes", "get nodes -o wide -l site=local", "describe node far", "describe node none", "get node local -o name",
			"create node edge-7 --labels site=hamburg", "create node edge-7", "create node edge-8 -o yaml", "enroll node far --ttl 1h",
			"create node edge-9 --fingerprint "+strings.Repeat("ab", 32),
			"configure node local -f node.yaml", "describe node local", "configure node local", "rollback node local",
			"delete node edge-7", "delete node far --wait=false", "delete node far --force", "delete node none"))
	})
}

func TestConfigVersionCommands(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, _ *testAgent) {
		s.file("bad.yaml", benthosConfig+"inptu: 1\n")
		golden(t, "config", s.transcript("get config-versions", "create config-version -f orders.yaml --description first", "create cv -f orders.yaml -o name",
			"create cv -f bad.yaml", "create cv -f bad.yaml --dry-run", "create cv -f ticker.yaml --dry-run", "create cv -f odd.yaml", "create cv -f odd.yaml --engine process",
			"create cv", "get cv -o wide", "get cv --field-selector spec.engine=process", "describe cv cfg-1", "export cv/cfg-1", "describe cv cfg-9",
			"run stream local/orders -f bad.yaml", "config get-contexts", "context list"))
		s.file("traced.yaml", benthosConfig+"tracer: {jaeger: {}}\n")
		golden(t, "components", s.transcript("create cv -f traced.yaml --dry-run", "create cv -f traced.yaml --engine bento",
			"get components --field-selector spec.type=rate_limit", "get component output.drop -o wide", "get component drop"))
	})
}

func TestOperationCommands(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		s.ok("run", "stream", "local/orders", "-f", "orders.yaml")
		local.converge("orders")
		s.ok("run", "stream", "far/orders", "-f", "orders.yaml")
		has(t, s.ok("get", "op", "-o", "wide"), "CORRELATION")
		golden(t, "operation", s.transcript("get operations", "get op --node local", "get op --field-selector status.state=blocked",
			"get op --field-selector status.attempts=1 --limit 1 -o name", "describe operation intent-1-1",
			"cancel operation intent-1-2", "wait op/intent-1-2", "cancel op/intent-1-1", "cancel operation intent-9-9", "get op intent-1-2 -o jsonpath={.status.state}"))
	})
}

func TestRunWaitConverges(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		j := s.background("run", "stream", "local/orders", "-f", "orders.yaml", "--wait")
		generic := s.background("wait", "stream/local/orders", "operation/intent-1-1")
		s.server.CancelRequests()
		local.report(hubv1.AttemptAcknowledged, agentv1.StreamReport{StreamID: "orders", State: hubv1.StateStarting})
		j.err.await(t, "accepted by the node")
		j.err.await(t, "observed: starting, generation 1, cfg-1")
		want(t, generic.out.String())
		local.converge("orders")
		generic.exits(t, 0)
		j.exits(t, 0, "0.0s  pending", "applying", "in_sync")
		want(t, j.out.String(), "config cfg-1: benthos, from orders.yaml", "stream local/orders: intent-1-1 accepted: running, generation 1, cfg-1", "stream local/orders: in_sync")
		s.ok("restart", "stream/local/orders")
		s.waitTimesOut("Ready is False: pending", "stream/local/orders")
	})
}

func TestRunWaitBlocked(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		j := s.background("run", "stream", "local/ticker", "-f", "ticker.yaml", "--wait")
		generic := s.background("wait", "stream/local/ticker")
		local.fail("ticker")
		j.exits(t, 1, "error: stream local/ticker is blocked: exited with status 3 (exit_status, permanent)", "freehold describe operation intent-1-1")
		generic.exits(t, 1, "blocked", "exited with status 3")
		if strings.Contains(j.out.String(), "in_sync") {
			t.Error(j.out.String())
		}
	})
}

func TestUnhealthyStream(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		s.ok("run", "stream", "local/orders", "-f", "orders.yaml")
		local.converge("orders")
		r := agentv1.StreamReport{StreamID: "orders", State: hubv1.StateRunning, Generation: 1, ConfigVersion: "cfg-1"}
		for i, sent := range []int64{0, 1500, 2250, 2250} {
			<-time.After(15 * time.Second)
			r.Metrics = &hubv1.Metrics{InputMessages: sent, OutputMessages: sent, LagMessages: -1, CPUSeconds: float64(3 * i), MemoryBytes: 48 << 20}
			if i == 3 {
				r.Error = &hubv1.Failure{Class: hubv1.ClassTransient, Code: hubv1.CodeDisconnected, Message: "output (nats): connection refused"}
				r.Conditions = []hubv1.StreamCondition{{Type: hubv1.ConditionRestartRequired, Message: "secret token changed"}}
				r.Metrics.Errors, r.Metrics.Components = 6, []hubv1.ComponentHealth{
					{Path: "input", Label: "shop", Kind: "input", Type: "generate", Healthy: true, Messages: sent},
					{Path: "output", Kind: "output", Type: "nats", Connected: new(false), Messages: sent, Errors: 6, LastError: "connection refused", LastErrorAt: new(time.Now())},
				}
			}
			local.send(agentv1.Report{Streams: []agentv1.StreamReport{r}})
		}
		golden(t, "stream-health", s.transcript("get streams", "describe stream local/orders", "top streams"))
	})
}

func TestRunWaitCompletes(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		j := s.background("run", "stream", "local/copy", "-f", "orders.yaml", "--wait")
		local.report(hubv1.AttemptSucceeded, agentv1.StreamReport{StreamID: "copy", State: hubv1.StateCompleted, Metrics: &hubv1.Metrics{InputMessages: 3, OutputMessages: 3}})
		j.exits(t, 0)
		has(t, j.out.String(), "stream local/copy: in_sync, completed (3 messages in, 3 out, 0 errors)")
	})
}

func TestRunWaitHealthy(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		local.unproved = true
		deploy := func(file string) *job {
			j := s.background("run", "stream", "local/orders", "-f", file, "--wait-healthy")
			local.converge("orders")
			j.err.await(t, "has not proved healthy yet")
			return j
		}
		j := deploy("orders.yaml")
		generic := s.background("wait", "stream/local/orders", "--for", "condition=Healthy")
		want(t, generic.out.String())
		local.report(hubv1.AttemptSucceeded, agentv1.StreamReport{StreamID: "orders", HealthyConfigVersion: "cfg-1"})
		j.exits(t, 0)
		generic.exits(t, 0)
		has(t, j.out.String(), "stream local/orders: in_sync, healthy")

		j = deploy("ticker.yaml")
		local.send(agentv1.Report{Streams: []agentv1.StreamReport{{
			StreamID: "orders", State: hubv1.StateRunning, Generation: 2, ConfigVersion: "cfg-1", HealthyConfigVersion: "cfg-1",
			Error: &hubv1.Failure{Class: hubv1.ClassPermanent, Code: hubv1.CodeFellBack, Message: "401 Unauthorized"},
		}}})
		j.exits(t, 1, "is blocked: 401 Unauthorized (fell_back")
		has(t, s.ok("get", "streams"), "blocked (fell_back)", "cfg-2 (running cfg-1)", "401 Unauthorized")

		j = deploy("ticker.yaml")
		s.ok("stop", "stream", "local/orders")
		j.exits(t, 1, "was superseded")
	})
}

func TestRunWaitEndsEarly(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, _ *testAgent) {
		j := s.background("run", "stream", "far/orders", "-f", "orders.yaml", "--wait")
		s.ok("stop", "stream", "far/orders")
		j.exits(t, 1, "operation intent-1-1 was superseded")
		has(t, s.fails("restart", "stream", "far/orders", "--wait"), "code stream_not_running")

		j = s.background("start", "stream", "far/orders", "--wait")
		s.ok("cancel", "operation", "intent-3-3")
		j.exits(t, 1, "operation intent-3-3 was canceled")

		has(t, s.fails("run", "stream", "far/orders", "-f", "orders.yaml", "--wait", "--timeout", "300ms"), "timed out after 300ms: convergence is pending: waiting for the node to connect")

		j = s.background("start", "stream", "far/orders", "--wait")
		j.interrupt()
		j.exits(t, 130, "freehold wait operation/intent-5-5")
	})
}

func TestWaitSurvivesOutage(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		j := s.background("run", "stream", "local/orders", "-f", "orders.yaml", "--wait")
		polling := s.background("wait", "operation/intent-1-1")
		s.server.Intercept(func(w http.ResponseWriter, _ *http.Request, _ http.Handler) {
			w.WriteHeader(http.StatusServiceUnavailable)
		})
		s.server.CancelRequests()
		j.err.await(t, "retrying")
		polling.err.await(t, "retrying")
		s.server.Intercept(nil)
		local.converge("orders")
		j.exits(t, 0)
		polling.exits(t, 0)
	})
}

func TestStreamLogs(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		s.ok("run", "stream", "local/orders", "-f", "orders.yaml")
		local.converge("orders")
		at := time.Date(2026, 5, 28, 9, 0, 0, 0, time.UTC)
		log := []hubv1.LogLine{{Source: "stdout", Text: "one"}, {Source: "stderr", Text: "two"}, {Time: at, Source: "agent", Text: "restarted"}}
		for flags, output := range map[string]string{"--tail 2": "two\nagent: restarted", "--tail 1 --timestamps": "2026-05-28T09:00:00.000Z agent  restarted"} {
			j := s.background(strings.Fields("logs stream local/orders " + flags)...)
			local.serveLog(log)
			j.exits(t, 0)
			want(t, j.out.String(), output)
		}

		const route = "GET /api/v1/nodes/local/streams/orders/logs"
		j := s.background("logs", "-f", "stream", "local/orders", "--tail", "1")
		s.stub(route, 500, "")
		local.serveLog(log)
		j.err.await(t, "retrying")
		s.intercept(route, nil)
		local.serveLog(append(log, hubv1.LogLine{Source: "stdout", Text: "three"}, hubv1.LogLine{Source: "stdout", Text: "four"}))
		j.out.await(t, "four")
		j.interrupt()
		j.exits(t, 130)
		want(t, j.out.String(), "agent: restarted", "three", "four")

		s.ok("run", "stream", "far/orders", "-f", "orders.yaml")
		has(t, s.fails("logs", "stream", "far/orders"), "code node_unavailable, request ")
	})
}

func TestWatchStreams(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		s.ok("run", "stream", "local/orders", "-f", "orders.yaml")
		all := s.background("watch", "streams")
		one := s.background("watch", "stream/local/orders", "-o", "jsonpath={.type} {.object.status.convergence}")
		pending := s.background("watch", "streams", "--field-selector", "status.convergence=pending", "-o", "jsonpath={.type}")
		local.converge("orders")
		s.ok("run", "stream", "local/ticker", "-f", "ticker.yaml")
		all.out.await(t, "ticker")
		one.out.await(t, "ADDED pending\nMODIFIED applying\nMODIFIED in_sync\n")
		pending.out.await(t, "ADDED\nDELETED\nADDED\n")
		golden(t, "stream-watch", all.out.String())
	})
}

func TestDeleteNodeWaits(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		s.ok("run", "stream", "local/orders", "-f", "orders.yaml")
		local.converge("orders")
		watch := s.background("watch", "nodes", "-o", "jsonpath={.type} {.object.metadata.name}")
		j := s.background("delete", "node", "local")
		watch.out.await(t, "ADDED far\nADDED local\nMODIFIED local\n")
		want(t, j.out.String(), "node/local is being deleted")
		local.converge("orders")
		j.exits(t, 0)
		want(t, j.out.String(), "node/local is being deleted", "node/local deleted")
		watch.out.await(t, "DELETED local\n")
	})
}

func TestProtectNodesAndStreams(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		const protect, unprotect = "freehold.dev/protected=true", "freehold.dev/protected-"
		s.ok("run", "stream/local/orders", "-f", "ticker.yaml")
		s.ok("annotate", "stream/local/orders", protect, "owner=ada")
		has(t, s.fails("annotate", "stream/local/orders", "freehold.dev/protected=yes", "--overwrite"), `"true", "false"`)
		has(t, s.fails("annotate", "node/local", "freehold.dev/vm-uid=1"), "reserved")
		local.converge("orders")
		want(t, s.ok("get", "stream/local/orders", "-o", "jsonpath={.metadata.generation},{.metadata.annotations.owner}"), "1,ada")
		has(t, s.fails("delete", "stream/local/orders"), "Stream local/orders is protected")
		has(t, s.fails("delete", "node/local", "--force"), "Stream local/orders is protected")

		s.ok("annotate", "stream/local/orders", unprotect)
		s.ok("annotate", "node/local", protect)
		has(t, s.fails("delete", "node/local"), "Node local is protected")
		s.ok("delete", "stream/local/orders", "--wait=false")
		s.ok("annotate", "node/local", unprotect)
		s.ok("delete", "node/local", "--wait=false")
		has(t, s.fails("annotate", "node/local", protect), "being deleted")
	})
}
