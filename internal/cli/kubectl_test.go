package cli

import (
	"strings"
	"testing"
)

func TestKubectlConventions(t *testing.T) {
	s := newShell(t)
	s.populate()
	s.stdin = "kind: Tenant\nmetadata: {name: lab}\n"
	for _, step := range [][2]string{
		{"get -f - -o name", "tenant/lab\n"},
		{"get tenant missing --ignore-not-found -o yaml", ""},
		{"get all -t lab -o name", ""},
		{"get all -l env=prod -o name", "tenant/prod\n"},
		{"get ng -t lab --all-namespaces -o jsonpath={.items[*].spec.count}", "1 1\n"},
		{"annotate tenant lab owner=ada@example.com", "tenant/lab annotated\n"},
		{`get tenant lab -o jsonpath={.metadata.annotations.owner}{"\n"}`, "ada@example.com\n"},
		{`patch tenant lab --type merge -p {"metadata":{"labels":{"env":"lab"}}}`, "tenant/lab patched\n"},
		{"wait tenants -l env=lab", "tenant/lab condition met\n"},
		{"wait tenants -l env=none --for=delete", ""},
		{"scale ng/prod/prod-worker --replicas 2", "node-group/prod/prod-worker scaled from 1 to 2\n"},
		{"delete tenants -l env=none", ""},
		{"delete tokens --user admin -l a=b", ""},
		{"delete ng -t lab --all", ""},
		{"delete tenants -l env=lab --wait=false", "tenant/lab is being deleted\n"},
	} {
		if got := s.ok(strings.Fields(step[0])...); got != step[1] {
			t.Errorf("%s printed %q, want %q", step[0], got, step[1])
		}
	}
	has(t, s.ok("get", "all"), "tenant/prod", "node-group/prod/prod-worker", "machine/prod-worker-0")
	if notes := s.run("get", "all").err; strings.Contains(notes, "found") {
		t.Errorf("get all mentions empty kinds:\n%s", notes)
	}
	want(t, s.run("get", "all", "-l", "env=none").err, "No resources found.")
	has(t, s.okLine("auth whoami"), "admin")
	s.refuses(map[string]string{
		"exec -it web -- sh":                "freehold ssh VM",
		"rollout undo a --to-revision=1":    "freehold rollback stream",
		"rollout history a":                 "freehold events",
		"rollout restart stream/edge/clock": "freehold restart stream/edge/clock",
		"get machines -n lab":               "use --tenant lab",
		"get pods -n kube-system":           "freehold kubeconfig",
	})
	has(t, s.ok("explain", "ng", "--recursive"), "\n    count <integer> (required)\n    machines")
	has(t, s.ok("delete", "tenants", "--all", "--wait=false"), "tenant/prod")
}

func TestAmbiguousSelectionIsRejected(t *testing.T) {
	s := newShell(t)
	s.populate()
	s.takeRequests()
	for command, message := range map[string]string{
		"get ng -n prod":                     "--node does not apply to node-groups",
		"delete machines --all -n prod":      "--node does not apply to machines",
		"delete ng --all":                    "use --tenant",
		"delete ng,tenants --all -t prod":    "one kind",
		"delete tenant prod -l env=lab":      "no names",
		"delete tenants --selector=":         "a name is required",
		"delete -f - -t lab":                 "manifests name their parents",
		"wait tenants -l env=none":           "No tenants found",
		"patch tenant lab --type json -p []": "--type must be merge",
	} {
		has(t, s.fails(strings.Fields(command)...), message)
	}
	s.assertNoWrites()
}

func TestDiffExitCode(t *testing.T) {
	s := newShell(t)
	s.stdin = "kind: Tenant\nmetadata: {name: lab}\nspec: {kubernetesVersion: 1.35.0}\n"
	if r := s.run("diff", "-f", "-", "--exit-code"); r.code != 2 {
		t.Errorf("diff = %+v, want status 2", r)
	}
	s.ok("apply", "-f", "-")
	s.ok("diff", "-f", "-", "--exit-code")
}
