package cli

import (
	"maps"
	"strings"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub/fleet"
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
		s.ok("set", "variable", "-l", "site=local", "SITE=lyon")
		held.sync(a)
		has(t, s.ok("describe", "node", "local"), "Fleet variables:", "lyon")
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
		has(t, out, "db created", "db unchanged", "write-only field would be set", "db configured", "spec.value", "update-secret")
		if strings.Contains(out, "hunter") {
			t.Errorf("the value appears in:\n%s", out)
		}
		if right, wrong := s.run("diff", "-f", "two.yaml"), s.run("diff", "-f", "one.yaml"); right != wrong {
			t.Errorf("a dry run tells a right guess from a wrong one: %+v, %+v", right, wrong)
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
			held[name] = agentv1.Value{Value: "newer", ValueKey: key, Object: strings.ToLower(name), Version: name, SetAt: time.Now()}
		}
		has(t, held.sync(a)["A"].Value+"\n", "newer")
		has(t, s.ok("get", "fleet-variables"), "Diverged")
		s.ok("set", "variable", "--all-nodes", "A=again")
		has(t, held.sync(a)["A"].Value+" "+held["B"].Value, "again newer")
		s.ok("enforce", "node-local", "--yes")
		if len(held.sync(a)) != 1 || s.ok("get", "differences", "-o", "name") != "" {
			t.Errorf("after enforcing, the node has %v", held)
		}
	})
}

// idle lets time pass, and then sends a heartbeat.
func (a *testAgent) idle(d time.Duration) {
	<-time.After(d)
	a.send(agentv1.Report{})
}

func TestRestoredValuesAndTokensAreUnverified(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, a *testAgent) {
		s.ok("set", "variable", "--all-nodes", "SAME=1", "ROTATED=old", "DELETED=1")
		s.ok("create", "node-token", "revoked")
		s.ok("create", "node-token", "wanted")
		held := heldValues{}.sync(a)
		must(t, s.server.Store.Update(t.Context(), fleet.MarkRestored))
		rotated := held["ROTATED"]
		rotated.Version, rotated.Value = "lost", "new"
		held["ROTATED"] = rotated
		delete(held, "DELETED")
		b, joined := s.enroll("new"), heldValues{}
		check := func(h heldValues, values string) {
			t.Helper()
			if got := h["SAME"].Value + "," + h["ROTATED"].Value + "," + h["DELETED"].Value; got != values {
				t.Errorf("the node has %q, want %q", got, values)
			}
		}
		check(joined.sync(b), ",,")
		check(held.sync(a), "1,new,")
		check(joined.sync(b), "1,,")
		has(t, s.ok("get", "node-tokens"), "Unverified")

		s.ok("set", "variable", "--all-nodes", "ROTATED=new")
		s.ok("enforce", "fleetvariable-deleted", "nodetoken-wanted", "--yes")
		s.ok("accept", "nodetoken-revoked", "--yes")
		check(joined.sync(b), "1,new,1")
		left := s.ok("get", "differences", "-o", "name") + s.ok("get", "node-tokens", "-o", "name")
		want(t, left, "node-token/wanted")
		if tokens := s.ok("get", "node-tokens"); strings.Contains(tokens, "Unverified") {
			t.Error(tokens)
		}
	})
}

func TestRestoreKeepsValueWithUnverifiedReplacement(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, a *testAgent) {
		s.ok("set", "variable", "--all-nodes", "A=general")
		held := heldValues{}.sync(a)
		s.ok("set", "variable", "-l", "site=local", "A=specific")
		must(t, s.server.Store.Update(t.Context(), fleet.MarkRestored))
		want(t, held.sync(a)["A"].Value+"\n", "general")
		s.ok("enforce", "fleetvariable-a-site-local", "--yes")
		want(t, held.sync(a)["A"].Value+"\n", "specific")
	})
}

func TestRestoreRevokesEnrollmentTokens(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, a *testAgent) {
		issue := func() agentv1.EnrollRequest {
			return agentv1.EnrollRequest{
				NodeID: "local", EnrollmentToken: strings.TrimSpace(s.ok("enroll", "node", "local", "-o", "jsonpath={.enrollment_token}")),
				ProtocolVersion: agentv1.ProtocolVersion, AgentVersion: "1.0.0", PublicKey: strings.Repeat("A", 43) + "=", BootID: "boot-2", BootSeq: 2,
			}
		}
		before := issue()
		must(t, s.server.Store.Update(t.Context(), fleet.MarkRestored))
		if _, err := a.Enroll(t.Context(), before); err == nil {
			t.Error("a token from the backup was accepted")
		}
		_, err := a.Enroll(t.Context(), issue())
		must(t, err)
	})
}

func TestRotationOutlastsRollout(t *testing.T) {
	for _, end := range []string{"rollout cancel orders", "delete rollout orders --yes"} {
		withNodes(t, func(t *testing.T, s *shell, a *testAgent) {
			s.file("uses.yaml", `{input: {generate: {mapping: 'root = "${A}"'}}, output: {drop: {}}}`)
			s.ok("rollout", "start", "orders", "-f", "uses.yaml", "-l", "site=local")
			a.converge("orders")
			s.ok("rollout", "pause", "orders")
			j := s.background("set", "variable", "-l", "site=local", "A=1", "--restart", "--wait")
			held := heldValues{}.sync(a)
			a.idle(20 * time.Second)
			has(t, s.ok("get", "fleet-variables", "-o", "wide"), "waiting for rollout orders to restart")
			s.ok(strings.Fields(end)...)
			a.idle(5 * time.Second)
			held.sync(a)
			a.converge("orders")
			a.idle(20 * time.Second)
			j.exits(t, 0, "1 of 1 restarts have passed")
		})
	}
}

func TestRotationRestartsInWaves(t *testing.T) {
	withNodes(t, func(t *testing.T, s *shell, a *testAgent) {
		for stream, text := range map[string]string{"first": "${A}", "both": "${A}${B}", "neither": "${C}"} {
			s.file("uses.yaml", `{input: {generate: {mapping: 'root = "`+text+`"'}}, output: {drop: {}}}`)
			s.ok("run", "stream", "local/"+stream, "-f", "uses.yaml")
			a.converge(stream)
		}
		j := s.background("set", "variable", "-l", "site=local", "A=1", "B=2", "--restart", "--wait")
		held := heldValues{}.sync(a)
		a.converge("both")
		a.idle(20 * time.Second)
		if len(j.code) > 0 {
			t.Fatalf("exited before all streams had restarted: %s", &j.err)
		}
		a.converge("first")
		a.idle(20 * time.Second)
		j.exits(t, 0, "2 of 2 restarts have passed")
		for stream, generation := range map[string]int64{"first": 2, "both": 2, "neither": 1} {
			if got := a.commands[stream].Generation; got != generation {
				t.Errorf("stream %s has generation %d, want %d", stream, got, generation)
			}
		}

		for range 2 {
			j = s.background("set", "variable", "-l", "site=local", "A=wrong", "--restart", "--wait")
			held.sync(a)
			a.fail("both")
			a.idle(20 * time.Second)
			j.exits(t, 1, "1 of 2 not restarted, because stream local/both failed after its restart: exited with status 3")
			has(t, s.ok("get", "fleet-variables"), "RestartHalted")
			a.expectNoCommand()
		}
		j = s.background("set", "variable", "-l", "site=local", "A=right", "--restart", "--wait")
		held.sync(a)
		for _, stream := range []string{"both", "first"} {
			a.converge(stream)
			a.idle(20 * time.Second)
		}
		j.exits(t, 0, "2 of 2 restarts have passed")

		j = s.background("set", "variable", "-l", "site=local", "A=tested", "--restart", "--wait")
		held.sync(a)
		a.converge("both")
		s.ok("set", "variable", "-l", "site=local", "A=untested")
		a.idle(20 * time.Second)
		j.exits(t, 1, "canceled")
		a.expectNoCommand()
		has(t, s.fails("patch", "fleet-variable", "b-site-local", "-p", `{"spec": {"restarts": 9, "restartWith": ["x"]}}`), "spec.restartWith[0]")
	})
}
