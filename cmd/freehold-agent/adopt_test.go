package main

import (
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/testkit/wait"
)

func untilProgramRuns(t *testing.T, dir string) int {
	t.Helper()
	return wait.Until(t, "the program runs", func() (int, bool) {
		pid := programPID(t, dir)
		return pid, pid != 0
	})
}

func TestStopStreams(t *testing.T) {
	t.Parallel()
	h, data := enrolled(t)
	dir := t.TempDir()
	h.Publish("cfg-1", hubv1.EngineProcess, content(t, dir))
	p := startAgent(t, data)
	h.AwaitAttempt(h.Send("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	pid := untilProgramRuns(t, dir)
	if out, err := run(t, "stop-streams", "--data", data); err == nil || !strings.Contains(out, "the agent is running") {
		t.Errorf("beside an agent: %v: %s", err, out)
	}
	if err := p.end(t, unix.SIGINT); err != nil || programPID(t, dir) != pid {
		t.Fatalf("the agent ended with %v, and the program is %d, want %d", err, programPID(t, dir), pid)
	}
	if out, err := run(t, "status", "--data", data); err != nil || !strings.Contains(out, "orders  running") {
		t.Errorf("%v:\n%s", err, out)
	}
	if out, err := run(t, "stop-streams", "--data", dir); err == nil || !strings.Contains(out, "not the data directory") {
		t.Errorf("in another directory: %v: %s", err, out)
	}
	if out, err := run(t, "stop-streams", "--data", data); err != nil || out != "streams stopped: 1\n" || programPID(t, dir) != 0 {
		t.Fatalf("%v: %s", err, out)
	}
	startAgent(t, data)
	untilProgramRuns(t, dir)
}
