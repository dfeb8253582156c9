package main

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent"
)

func TestDisableProcessEngine(t *testing.T) {
	h, data := enrolled(t)
	dir, piped := t.TempDir(), t.TempDir()
	h.Publish("cfg-1", hubv1.EngineProcess, content(t, dir))
	h.Publish("cfg-2", hubv1.EngineBenthos, "input: {subprocess: {name: date}}\noutput: {drop: {}}")
	h.Publish("cfg-3", hubv1.EngineBenthos, "input: {generate: {mapping: root = 1}}\noutput: {drop: {}}")
	p := startAgent(t, data)
	h.AwaitAttempt(h.Send("old", 1, hubv1.StateRunning, "cfg-1", ""))
	h.Publish("cfg-4", hubv1.EngineBenthos, "input: {subprocess: {name: "+executable(t)+", args: [program, "+piped+"]}}\noutput: {drop: {}}")
	h.AwaitAttempt(h.Send("piped", 1, hubv1.StateRunning, "cfg-4", ""))
	untilProgramRuns(t, piped)
	_ = p.end(t, unix.SIGKILL)

	t.Setenv("FREEHOLD_AGENT_DISABLE_PROCESS_ENGINE", "true")
	p = startAgent(t, data)
	refused := func(f *hubv1.Failure) bool {
		return f != nil && f.Class.Blocks() && strings.Contains(f.Message, "--disable-process-engine")
	}
	h.AwaitStream("old", "to be refused", func(s agentv1.StreamReport) bool { return s.State == hubv1.StateFailed && refused(s.Error) })
	for _, version := range []string{"cfg-1", "cfg-2"} {
		if a := h.AwaitAttempt(h.Send(version, 1, hubv1.StateRunning, version, "")); !refused(a.Failure) {
			t.Errorf("%s: %+v, %+v", version, a, a.Failure)
		}
	}
	if a := h.AwaitAttempt(h.Send("pipeline", 1, hubv1.StateRunning, "cfg-3", "")); a.State != hubv1.AttemptSucceeded {
		t.Errorf("a pipeline without commands: %+v", a.Failure)
	}
	if programPID(t, dir) != 0 || programPID(t, piped) != 0 {
		t.Error("the program is still running")
	}
	if s, err := agent.ReadStatus(t.Context(), data); err != nil || slices.Contains(s.Capabilities, "process") || !slices.Contains(s.Capabilities, "benthos") {
		t.Errorf("status: %+v, %v", s, err)
	}
	if err := p.end(t, unix.SIGTERM); err != nil {
		t.Error(err)
	}
}

// The hub may hold configs that it accepted before it had limits.
func TestAgentSurvivesExpensiveConfigs(t *testing.T) {
	h, data := enrolled(t)
	if err := os.MkdirAll(filepath.Join(data, "secrets"), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(data, "secrets", "a"), []byte(strings.Repeat("x", 60_000)), 0o600); err != nil {
		t.Fatal(err)
	}
	h.Publish("cfg-1", hubv1.EngineBenthos, "input: {generate: {mapping: root = "+strings.Repeat("if ", 60_000)+"1}}\noutput: {drop: {}}")
	h.Publish("cfg-2", hubv1.EngineProcess, "command: date\nenv: {A: '"+strings.Repeat("${secret:a}", 1000)+"'}")
	p := startAgent(t, data)
	for version, want := range map[string]string{"cfg-1": "line 1, column 1: config", "cfg-2": "expand to more than 4 MiB"} {
		a := h.AwaitAttempt(h.Send(version, 1, hubv1.StateRunning, version, ""))
		if f := a.Failure; f == nil || f.Class != hubv1.ClassConfigRejected || !strings.Contains(f.Message, want) {
			t.Errorf("%s: %+v, want %q", version, f, want)
		}
	}
	if err := p.end(t, unix.SIGTERM); err != nil {
		t.Error(err)
	}
}
