package cli

import (
	"maps"
	"strings"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
)

type heldValues map[string]agentv1.Value

// sync updates h like an agent, and gives the controller time to write statuses.
func (h heldValues) sync(a *testAgent) heldValues {
	a.t.Helper()
	for {
		<-time.After(time.Second)
		var req agentv1.ValuesRequest
		for v := range maps.Values(h) {
			req.Held = append(req.Held, agentv1.HeldValue{ValueInfo: v.ValueInfo})
		}
		changes, err := a.Values(a.t.Context(), req)
		must(a.t, err)
		if changes.Empty() {
			<-time.After(time.Second)
			return h
		}
		for _, key := range changes.Remove {
			delete(h, key.Name)
		}
		for _, v := range changes.Set {
			h[v.Name] = v
		}
	}
}

func TestFleetVariablePrecedence(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, a *testAgent) {
		held := heldValues{}
		for _, step := range []struct{ command, value, status string }{
			{"set variable --all-nodes A=default", "default", "1/2"},
			{"set variable -l site=local A=site", "site", "0/1"},
			{"set variable -l !lab A=tie", "site", "Conflict"},
			{"set variable -l !lab A=tie --priority 1", "tie", "NoNodes"},
			{"label node local lab=yes", "site", "Delivered"},
			{"unset variable -l site==local A", "default", "1/1"},
			{"delete fleet-variable a", "", "a-not-lab"},
		} {
			s.ok(strings.Fields(step.command)...)
			if got := held.sync(a)["A"].Value; got != step.value {
				t.Errorf("after %q: A = %q, want %q", step.command, got, step.value)
			}
			has(t, s.ok("get", "fleet-variables"), step.status)
		}
		has(t, s.fails("set", "variable", "-l", "", "A=1"), "--all-nodes")
		has(t, s.fails("set", "variable", "local", "A=1", "--restart"), "requires --selector")
	})
}

func TestSecretIsWriteOnly(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, a *testAgent) {
		const manifest = "kind: Secret\nmetadata: {name: db}\nspec:\n  selector: site=local\n  value: "
		s.file("one.yaml", manifest+"hunter-one")
		s.file("two.yaml", manifest+"hunter-two")
		s.file("bad.yaml", manifest+`"hunter\0"`)
		s.file("list.yaml", manifest+`[hunter]`)
		out := s.transcript("diff -f one.yaml", "apply -f one.yaml", "apply -f one.yaml", "diff -f two.yaml", "apply -f two.yaml",
			"apply -f bad.yaml", "apply -f list.yaml", "label secret db a=b", "get secrets -o yaml", "describe secret db",
			"describe node local", "audit -o json")
		has(t, out, "db created", "db unchanged", "write-only field would change", "db configured", "spec.value", "update-secret")
		if strings.Contains(out, "hunter") {
			t.Errorf("the value appears in:\n%s", out)
		}
		has(t, heldValues{}.sync(a)["db"].Value, "hunter-two")
		has(t, s.fails("set", "secret", "new", "-f", "one.yaml"), "--selector")
		s.ok("set", "secret", "db", "-l", "site=far", "-f", "one.yaml")
		has(t, s.fails("set", "secret", "db", "-f", "one.yaml"), "db, db-site-far")
	})
}

func TestNodeKeepsValuesThatTheDatabaseLacks(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, a *testAgent) {
		s.ok("set", "variable", "--all-nodes", "A=backup")
		held := heldValues{}
		for _, name := range []string{"A", "B"} {
			key := agentv1.ValueKey{Kind: hubv1.KindFleetVariable, Name: name}
			held[name] = agentv1.Value{Value: "newer", ValueInfo: agentv1.ValueInfo{ValueKey: key, Object: strings.ToLower(name), Version: name, SetAt: time.Now()}}
		}
		has(t, held.sync(a)["A"].Value, "newer")
		has(t, s.ok("get", "fleet-variables"), "Diverged")
		s.ok("set", "variable", "--all-nodes", "A=again")
		has(t, held.sync(a)["A"].Value+" "+held["B"].Value, "again newer")
		s.ok("enforce", "node-local", "--yes")
		if len(held.sync(a)) != 1 || s.ok("get", "differences", "-o", "name") != "" {
			t.Errorf("after enforcing, the node has %v", held)
		}
	})
}
