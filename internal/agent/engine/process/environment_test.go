package process_test

import (
	"slices"
	"testing"

	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestNodeVariablesInEnvironment(t *testing.T) {
	var out testkit.RunLog
	s := spec(t, `
command: sh
args: ["-c", 'own=shell; echo "${SITE}|${own}|$TZ|$PORT|${AGENT_ONLY:-unset}|$FREEHOLD_STATE_DIR"']
env: {PORT: "80"}
restart: never
`, &out)
	variables := map[string]string{"SITE": `"; $(exit 1)`, "TZ": "Asia/Tokyo", "PORT": "81", "AGENT_ONLY": "leaked"}
	s.StateDir = "/state/a b"
	var used []string
	s.Exported = []string{"PORT", "SITE", "TZ"}
	s.Variable = func(name string) (string, bool) {
		used = append(used, name)
		value, defined := variables[name]
		return value, defined
	}
	t.Setenv("TZ", "UTC")
	r, err := newEngine(t).Start(t.Context(), s)
	if err != nil {
		t.Fatal(err)
	}
	wait.Receive(t, "the end", r.Done())
	if !out.Has(`stdout "; $(exit 1)|shell|Asia/Tokyo|80|unset|/state/a b`) {
		t.Errorf("output: %v", out.Lines())
	}
	if want := []string{"SITE", "TZ", "own", "AGENT_ONLY"}; !slices.Equal(used, want) {
		t.Errorf("looked up %v, want %v", used, want)
	}
}
