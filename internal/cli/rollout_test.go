package cli

import (
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
)

const rolloutManifest = `kind: Rollout
metadata: {name: orders}
spec:
  selector: site
  canary: 1
  waves: [50%]
  soakSeconds: 0
  config:
    command: /usr/bin/yes
`

func TestRolloutCommands(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		s.file("rollout.yaml", rolloutManifest)
		text := s.transcript("apply -f rollout.yaml --dry-run", "get config-versions", "apply -f rollout.yaml", "apply -f rollout.yaml",
			"rollout status orders --wait=false", "rollout status rollout/orders --timeout 5s")
		j := s.background("rollout", "status", "orders")
		local.converge("orders")
		j.exits(t, 0, "1/2 updated, 1 offline")
		want(t, j.out.String(), "rollout/orders completed: cfg-1 runs on 1 of 2 nodes")
		text += s.transcript("get rollouts -o wide", "get streams -l freehold.dev/rollout=orders -o name", "get operations --field-selector spec.correlationId=rollout-orders",
			"rollout pause orders", "apply -f rollout.yaml", "get rollout orders -o jsonpath={.spec.state}", "rollout resume orders")

		j = s.background("rollout", "start", "orders", "-f", "orders.yaml", "--wait")
		<-time.After(time.Second)
		local.fail("orders")
		<-time.After(time.Second)
		local.converge("orders")
		j.exits(t, 1, "rolled back cfg-2, which failed on node local: exited with status 3 (exit_status)", "freehold rollout retry orders")
		golden(t, "rollout", text+s.transcript("wait rollout/orders", "rollout resume orders", "rollout retry orders", "rollout cancel orders", "rollout status orders",
			"rollout pause orders", "apply -f rollout.yaml", "get rollout orders -o jsonpath={.spec.state},{.spec.retries}", "delete rollout orders", "rollout status orders",
			"rollout start other --config-version cfg-1", "rollout start other --config-version cfg-1 -l site=local", "rollout status"))
	})
}

func TestRolloutRestartAndAccept(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		s.file("rollout.yaml", rolloutManifest)
		s.ok("apply", "-f", "rollout.yaml")
		<-time.After(time.Second)
		local.converge("orders")
		s.ok("rollout", "status", "orders")
		has(t, s.fails("rollout", "accept", "orders"), "has not halted")

		j := s.background("rollout", "restart", "orders", "--wait")
		<-time.After(time.Second)
		local.converge("orders")
		j.exits(t, 0, "waiting for the restarted stream")
		has(t, s.ok("apply", "-f", "rollout.yaml"), "unchanged")

		has(t, s.fails("rollout", "restart", "orders", "--wait"), "node_lost")
		has(t, s.ok("get", "rollouts"), "Halted")
		want(t, s.ok("rollout", "accept", "orders"), "rollout/orders accepted")
	})
}

func TestErrorsInInlineConfigsNameTheField(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, _ *testAgent) {
		for processor, field := range map[string]string{
			`{mapping: "root = {}\nroot.a = = 1"}`: "pipeline.processors.1.mapping",
			"{http: {verb: GET}}":                  "pipeline.processors.1.http",
			"{label: a, nonsense: {}}":             "pipeline.processors.1",
		} {
			for _, kind := range []string{"Rollout", "Stream\nnode: local"} {
				s.file("bad.yaml", "kind: "+kind+"\nmetadata: {name: a}\nspec: {config: {pipeline: {processors: [{noop: {}}, "+processor+"]}, "+
					"input: {generate: {mapping: root = 1}}, output: {drop: {}}}}")
				has(t, s.fails("apply", "-f", "bad.yaml"), "(in "+field+")")
			}
		}
	})
}

func TestRestartAfterRollback(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		respond := func(report func(string)) {
			<-time.After(time.Second)
			report("orders")
			<-time.After(time.Second)
		}
		s.file("rollout.yaml", rolloutManifest)
		s.ok("apply", "-f", "rollout.yaml")
		respond(local.converge)
		s.ok("rollout", "start", "orders", "-f", "orders.yaml")
		respond(local.fail)
		respond(local.converge)

		restart := s.background("rollout", "restart", "orders", "--wait")
		<-time.After(time.Second)
		status := s.background("rollout", "status", "orders")
		respond(local.converge)
		restart.exits(t, 0, "1/2 updated")
		status.exits(t, 0)
		want(t, status.out.String(), "rollout/orders restarted: cfg-1 runs on 1 of 2 nodes; cfg-2 remains rolled back")

		restart = s.background("rollout", "restart", "orders", "--wait")
		respond(local.fail)
		restart.exits(t, 1, "restart rollout orders: node local: exited with status 3")

		local.report(hubv1.AttemptSucceeded, agentv1.StreamReport{StreamID: "orders", Conditions: []hubv1.StreamCondition{{Type: hubv1.ConditionDeadLetters}}})
		<-time.After(time.Second)
		has(t, s.fails("rollout", "status", "orders"), "--config-version cfg-1", "freehold get dead-letters local/orders")
	})
}

func TestRolloutStartWithReplicas(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, _ *testAgent) {
		has(t, s.ok("rollout", "start", "--help"), "--replicas int")
		has(t, s.fails("rollout", "start", "one", "-f", "orders.yaml"), "--selector or --replicas")
		want(t, s.ok("get", "config-versions", "-o", "name"))
		has(t, s.ok("rollout", "start", "one", "-f", "orders.yaml", "--replicas", "1"), "rollout/one created")
	})
}

func TestRolloutValidation(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, _ *testAgent) {
		s.ok("rollout", "start", "orders", "-f", "orders.yaml", "-l", "none")
		s.ok("rollout", "pause", "orders")
		has(t, s.ok("rollout", "start", "orders", "-f", "orders.yaml"), "rollout/orders configured and resumed")
		s.ok("create", "config-version", "-f", "node.yaml")
		for patch, field := range map[string]string{
			"stream: other":                           "spec.stream",
			"stream: " + hubv1.NodeConfig:             "spec.stream",
			"selector: 'a in'":                        "spec.selector",
			"selector: {a: b}":                        "spec.selector",
			"configVersion: null":                     "spec.configVersion",
			"configVersion: cfg-9":                    "spec.configVersion",
			"configVersion: cfg-2":                    "is a node configuration",
			"config: 'inptu: 1'":                      "spec.config",
			"config: 'a: 1', configVersion: cfg-2":    "cannot be combined",
			"config: 'log_level: info', engine: node": "spec.engine",
			"engine: process":                         "spec.engine",
			"canary: -1":                              "spec.canary",
			"canary: 1.5":                             "spec.canary",
			"canary: true":                            "spec.canary",
			"maxUnavailable: 0":                       "spec.maxUnavailable",
			"maxUnavailable: 101%":                    "spec.maxUnavailable",
			"waves: [50%, 10%]":                       "spec.waves[1]",
			"analysis: {warmUpSeconds: -1}":           "spec.analysis.warmUpSeconds",
			"soakSeconds: -1":                         "spec.soakSeconds",
			"progressDeadlineSeconds: 99999999":       "spec.progressDeadlineSeconds",
			"state: stopped":                          "spec.state",
			"restarts: -1":                            "spec.restarts",
			"toleranceSeconds: -1":                    "spec.toleranceSeconds",
			"analysis: {minThroughputPercent: 101}":   "spec.analysis.minThroughputPercent",
			"retries: -1":                             "spec.retries",
		} {
			has(t, s.fails("patch", "rollout", "orders", "-p", "spec: {"+patch+"}"), field)
		}
	})
}

func TestLabelNode(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, _ *testAgent) {
		s.ok("configure", "node", "local", "-f", "node.yaml")
		s.ok("rollout", "start", "orders", "-f", "orders.yaml", "-l", "tier=edge")
		want(t, s.ok("label", "node", "local", "tier=edge", "site-"), "node/local labeled")
		<-time.After(time.Second)
		has(t, s.ok("get", "node", "local", "-o", "jsonpath={.metadata.labels} generation {.metadata.generation}"), `{"tier":"edge"} generation 1`)
		want(t, s.ok("get", "streams", "-o", "name"), "stream/local/orders")
		has(t, s.fails("label", "node", "local", "tier=not valid", "--overwrite"), "labels[tier]")
	})
}
