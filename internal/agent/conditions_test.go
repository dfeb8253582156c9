package agent

import (
	"cmp"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
)

func TestConditions(t *testing.T) {
	const variables = "variables: {SITE: berlin, UNUSED: a}\n"
	const restart, unenforced = "RestartRequired: since the stream started, ", "LimitsNotEnforced: cannot enforce "
	// Each case starts a stream that uses the secret db and the variables SITE and LINE.
	for name, tc := range map[string]struct {
		limits    string
		noCgroups bool
		// node is the next node configuration, and secret the next value of db.
		node, secret, want string
	}{
		"nothing used changed": {node: "variables: {SITE: berlin, UNUSED: b, NEW: c}", noCgroups: true},
		"secret rotated":       {node: variables, secret: "old\xfe", want: restart + `secret "db" changed`},
		"directory changed":    {node: variables + "secrets: {directory: /none}", want: restart + `secret "db" became unavailable`},
		"variable changed":     {node: "variables: {SITE: hamburg}", want: restart + "variable SITE changed"},
		"set and unset":        {node: "variables: {LINE: ''}", want: restart + "variable LINE was set; variable SITE was unset"},
		"limit lowered":        {limits: "memory: 64Mi", node: variables + "limits: {memory: 32Mi}", want: restart + "the resource limits changed"},
		"limit without effect": {limits: "memory: 64Mi", node: variables + "limits: {memory: 1Gi}"},
		"own limit":            {limits: "cpu: 1", node: variables, noCgroups: true, want: unenforced + "the CPU limit of 1000m: no cgroups"},
		"node limit":           {node: variables + "limits: {memory: 1Gi}", noCgroups: true, want: unenforced + "the memory limit of 1024Mi: no cgroups"},
	} {
		t.Run(name, func(t *testing.T) {
			config := &Config{Data: t.TempDir()}
			if tc.noCgroups {
				config.limitsErr = errors.New("no cgroups")
			}
			d := &driver{node: newNodeEngine(config)}
			set := func(node, secret string) {
				_, err := d.node.Start(t.Context(), engine.Spec{Content: node})
				if err := errors.Join(err, os.MkdirAll(config.secrets(), 0o700), os.WriteFile(filepath.Join(config.secrets(), "db"), []byte(secret), 0o600)); err != nil {
					t.Fatal(err)
				}
			}
			const secret = "old\xff"
			set(variables, secret)
			var spec engine.Spec
			started := d.provide(Effect{Engine: hubv1.EngineProcess, Content: "{command: a, limits: {" + tc.limits + "}}"}, &spec)
			_, err := spec.Secret("db")
			spec.Variable("SITE")
			spec.Variable("LINE")
			var r references // as the next agent would receive it
			raw, marshalErr := json.Marshal(started)
			if err := errors.Join(err, marshalErr, json.Unmarshal(raw, &r)); err != nil {
				t.Fatal(err)
			}

			set(tc.node, cmp.Or(tc.secret, secret))
			var got string
			for _, c := range r.conditions("orders", d.node) {
				got += c.Type + ": " + c.Message
			}
			if !strings.HasPrefix(got, tc.want) || (got == "") != (tc.want == "") || strings.Contains(got, "old\xfe") {
				t.Errorf("got %q, want %q", got, tc.want)
			}
			set(variables, secret)
			if c := r.conditions("orders", d.node); len(c) > 0 && c[len(c)-1].Type == hubv1.ConditionRestartRequired {
				t.Errorf("after restoring the values: %v", c)
			}
		})
	}
}
