package cli

import (
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	agentv1 "freehold.dev/freehold/api/agent"
	cloudv1 "freehold.dev/freehold/api/cloud"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/server/servertest"
)

func TestGet(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		s.populate()
		<-time.After(90 * time.Second)
		golden(t, "get", s.transcript(
			"get tenants", "get tn -o wide", "get tenants,providers", "get tenants --no-headers --show-labels", "get tenants -l env=prod -o name",
			"get ng", "get node-groups -t prod -o wide", "get machines", "get m -t prod -o wide --no-headers", "get machine "+controlPlane,
			"get users", "get tokens", "get tokens --user admin -o name", "get ng -o name",
			"get tenants -l env=none", "get machines -t lab", "get tenant/prod machine/"+unassigned, "get tenant prod missing lab",
			"get tenant prod -o jsonpath={.status.phase}", "get tenants -o jsonpath={.items[*].metadata.name}",
			"get tenants --field-selector status.phase!=active --limit 1 -o name", "get tenants --field-selector status.phaze=active",
		))
		golden(t, "structured", s.transcript("get tenant prod -o yaml", "get ng prod-worker -t prod -o json", "get users -o yaml", "get nodes -o json"))
	})
}

func TestDescribe(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		s.populate()
		s.putApply(cloudv1.Apply{ID: "7", Trigger: "spec", Seconds: 20.4, Result: "succeeded", Plan: cloudv1.PlanSummary{Add: 5}})
		golden(t, "describe", s.transcript("describe tenant prod", "describe ng/prod-worker -t prod", "describe machine prod-worker-0 -t prod",
			"describe user admin", "describe token ci"))
		has(t, s.ok("describe", "provider", "metal"), "configSchema:", "talos_machine_configuration_apply")
	})
}

func TestCreateScaleDelete(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, s *shell) {
		golden(t, "create", s.transcript(
			"create tenant demo --control-planes 1 --workers 2", "get ng -t demo",
			"create tenant demo", "create tenant flat --control-planes 1 --workers 1 --address 10.0.0.5,10.0.0.6",
			"get ng flat-worker -t flat -o jsonpath={.spec.providerConfig}",
			"create tenant x --workers 1", "create tenant x --control-planes 1 --address a,b", "create tenant x --wait", "create tenant",
			"create node-group gpu -t demo --count 2 --selector gpu=yes", "create ng gpu", "create machine",
			"scale ng gpu -t demo --count 3", "scale --count 3 ng/demo/gpu", "scale tenant demo --count 3", "scale ng gpu --count 1", "scale ng demo/gpu",
			"delete ng gpu -t demo --wait=false", "delete ng none -t demo", "delete ng none -t demo --ignore-not-found",
			"delete tenant demo --if-generation 7", "delete tenant demo --wait=false", "delete provider metal",
			"delete tenants", "get pods", "descrbe", "get tenants --what",
		))
	})
}

func TestErrorMessages(t *testing.T) {
	s := newShell(t)
	text := s.transcript("get tenant prod", "kubeconfig prod", "wait tenant/prod --for=active", "wait tenant/prod --for=x=y", "wait tenants",
		"get tenants -o xml", "apply", "apply -f /no/such/file", "login -u admin", "logout --token x --server http://127.0.0.1:1", "whoami --context nowhere",
		"get tenants --token stale", "get tenants --server http://127.0.0.1:1", "get tenants --limit x",
		"node ls", "logs prod-worker-0", "cancel prod")
	for _, status := range []int{500, 403} {
		s.stub("GET /api/v1/auth/whoami", status, `{"message":"injected failure","correlation_id":"req-1"}`)
		text += s.transcript("whoami")
	}
	delete(s.env, "FREEHOLD_SERVER")
	golden(t, "errors", text+s.transcript("get tenants"))
}

// Every name that get prints must work with every generic verb.
func TestGenericVerbsCoverAllKinds(t *testing.T) {
	formats := []string{"yaml", "json"}
	if testing.Short() {
		formats = formats[:1]
	}
	withNodes(t, func(t *testing.T, s *shell, local *testAgent) {
		s.populate()
		s.ok("apply", "-f", s.file("patch.yaml", patchYAML))
		s.ok("run", "stream/local/orders", "-f", "orders.yaml")
		s.ok("configure", "node/local", "-f", "node.yaml")
		local.converge("orders")
		local.converge(hubv1.NodeConfig)
		local.send(agentv1.Report{Streams: []agentv1.StreamReport{{StreamID: "undeclared", State: hubv1.StateRunning, Generation: 1}}})
		s.putApply(cloudv1.Apply{ID: "7", Result: "succeeded"})
		s.stub("GET /api/v1/tenants/prod/state/versions", 200, `{"items":[{"version":3}]}`)
		before := s.revision()
		for kind := range strings.FieldsSeq(s.ok("api-resources", "-o", "name")) {
			has(t, s.ok("explain", kind+".status"), "observedGeneration <", "conditions <[]object>")
			names := strings.Fields(s.ok("get", kind, "-o", "name"))
			if len(names) == 0 {
				continue // the fixture need not cover kinds that are added later
			}
			s.ok(append([]string{"describe"}, names...)...)
			for _, format := range formats {
				for _, what := range []string{kind, names[0]} {
					s.stdin = s.ok("get", what, "-o", format)
					if out := s.ok("apply", "-f", "-"); out == "" || strings.Count(out, " unchanged\n") != strings.Count(out, "\n") {
						t.Errorf("get %s -o %s does not round-trip:\n%s", what, format, out)
					}
				}
			}
		}
		s.assertRevision(before)
		s.takeRequests()
		servertest.Put(s.t, s.server, cloud.ConfigPatches, "prod/swap", func(p *cloud.ConfigPatch) {
			p.Status.ObservedGeneration = p.Generation
			p.Status.Conditions = []meta.Condition{{Type: meta.ConditionReady, Status: meta.ConditionTrue}}
		})
		s.ok("wait", "--for=condition=Ready", "--timeout=1s", "tenant/lab", "patch/prod/swap", "provider/metal", "apply/prod/7", "state-version/prod/3",
			"user/admin", "token/ci", "node/local", "stream/local/orders", "operation/intent-1-1", "config-version/cfg-1")
		s.assertNoWrites()
	})
}

func newRoot() *cobra.Command {
	root := &cobra.Command{Use: "freehold"}
	Attach(root, Options{})
	return root
}

func TestOutputFlagAlwaysSelectsFormat(t *testing.T) {
	for _, cmd := range commands(newRoot()) {
		if f := cmd.Flags().ShorthandLookup("o"); f != nil && (f.Value.Set("yaml") != nil || f.Value.Set("some-file") == nil) {
			t.Errorf("%s: -o is not a format", cmd.CommandPath())
		}
	}
}

func TestDryRunFlagAlwaysTakesMode(t *testing.T) {
	for _, cmd := range commands(newRoot()) {
		if f := cmd.Flag("dry-run"); f != nil && (f.Value.Set("server") != nil || f.NoOptDefVal != "server") {
			t.Errorf("%s: --dry-run is not short for --dry-run=server", cmd.CommandPath())
		}
	}
}

func TestInsufficientRoleHint(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, _ *testAgent) {
		s.populate()
		s.stdin = servertest.Password
		s.ok("create", "user", "editor", "--role", "edit", "--password-stdin")
		s.env["FREEHOLD_TOKEN"] = strings.TrimSpace(s.ok("create", "token", "editor/test"))
		const hint = "to see your role"
		for _, command := range []string{
			"get users", "delete node local --force", "delete machine " + worker + " --force", "delete tenant prod --keep-cluster",
		} {
			has(t, s.fails(strings.Fields(command)...), hint)
		}
		if got := s.fails("create", "token", "another"); strings.Contains(got, hint) {
			t.Errorf("no role lets a token create tokens, but the error is %q", got)
		}
	})
}

func TestStatus(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, _ *testAgent) {
		s.populate()
		s.ok("run", "stream/local/orders", "-f", "orders.yaml")
		has(t, strings.Join(strings.Fields(s.ok("status")), " "), "Status: needs attention", "store ok", "tenants 1/2", "nodes 1/2", "streams 0/1 (see 'freehold get streams -o wide')")

		s.stdin = servertest.Password
		s.ok("create", "user", "viewer", "--password-stdin")
		s.env["FREEHOLD_TOKEN"] = strings.TrimSpace(s.ok("create", "token", "viewer/test"))
		want(t, s.ok("status", "-o", "jsonpath={.status}"), "needs attention")
		s.ok("describe", "tenant/prod")

		s.stub("GET /api/v1/status", 200, meta.ServerStatus{Status: "degraded"})
		has(t, s.fails("status"), "the server is degraded")
	})
}
