package bento_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/bento"
)

const (
	oneMessage = "input: {generate: {count: 1, mapping: 'root = 1'}}\n"
	dropOutput = "output: {drop: {}}\n"
)

func TestLintCommands(t *testing.T) {
	noCommands := bento.Rules{NoCommands: true}
	for _, content := range []string{
		"input: {subprocess: {name: date}}\n" + dropOutput,
		oneMessage + "output: {broker: {outputs: [{subprocess: {name: cat}}]}}",
		oneMessage + dropOutput + "pipeline: {processors: [{try: [{subprocess: {name: cat}}]}]}",
		oneMessage + dropOutput + "processor_resources: [{label: a, command: {name: date}}]",
		oneMessage + dropOutput + "pipeline: {processors: [{type: command, plugin: {name: date}}]}",
		oneMessage + dropOutput + "tests: [&a {command: {name: date}}]\npipeline: {processors: [{<<: *a}]}",
	} {
		if lints, _ := hubv1.SplitLints(bento.Lint(content)); len(lints) > 0 {
			t.Errorf("%s: invalid: %v", content, lints)
		}
		if lints, _ := hubv1.SplitLints(noCommands.Lint(content)); len(lints) == 0 || !strings.Contains(lints[0].Message, "--disable-process-engine") {
			t.Errorf("%s: %v", content, lints)
		}
	}
	if lints := noCommands.Lint(oneMessage + "output: {http_client: {url: 'http://x', headers: {command: subprocess}}}"); len(lints) > 0 {
		t.Errorf("a pipeline without commands: %v", lints)
	}
}

func TestAdoptionRefusesCommands(t *testing.T) {
	n := newNode(t, func(c *bento.Config) { c.NoCommands = true })
	for _, key := range []string{"subprocess", `"\x73ubprocess"`} {
		_, err := n.engine.Adopt(t.Context(), n.spec("input: {"+key+": {name: date}}\n"+dropOutput))
		if err == nil || !strings.Contains(err.Error(), "--disable-process-engine") {
			t.Errorf("%s: %v", key, err)
		}
	}
}

// The test's linter accepts commands, as if they were added while the stream runs.
func TestHostRefusesCommands(t *testing.T) {
	for _, noCommands := range []bool{false, true} {
		marker := filepath.Join(t.TempDir(), "marker")
		n := newNode(t, func(c *bento.Config) { c.NoCommands = noCommands })
		r := n.start(oneMessage + dropOutput + `pipeline: {processors: [{try: [{command: {name: touch, args_mapping: 'root = ["` + marker + `"]'}}]}]}`)
		n.ended(r)
		_, err := os.Stat(marker)
		rejected := r.Err() != nil && r.Err().Class == hubv1.ClassConfigRejected
		if ran := err == nil; ran == noCommands || rejected != noCommands {
			t.Errorf("NoCommands %t: ran %t, failure %+v", noCommands, ran, r.Err())
		}
	}
}
