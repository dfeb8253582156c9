//go:build integration

package main

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestCrashLeavesNoOrphansOrDuplicates(t *testing.T) {
	h, data := enrolled(t)
	dir := t.TempDir()
	h.Publish("cfg-1", hubv1.EngineProcess, content(t, dir))
	generation := int64(1)
	const kills = 12
	for i := range kills {
		boot := h.Boot()
		p := startAgent(t, data)
		if i == 0 {
			h.Send("orders", generation, hubv1.StateRunning, "cfg-1", "")
		}
		// Kill the agent during startup, while the stream runs, or during a restart.
		switch rand.IntN(4) {
		case 0:
			wait.Until(t, "the agent has opened its data", func() (int, bool) {
				pid := holder(data)
				return pid, pid == p.PID()
			})
		case 1:
			wait.Until(t, "the program is started", func() (int, bool) {
				pid := programPID(t, dir)
				return pid, pid != 0
			})
		case 2:
			h.AwaitState("orders", hubv1.StateRunning, generation)
		case 3:
			h.AwaitBoot(boot + 1)
			generation++
			h.Send("orders", generation, hubv1.StateRunning, "cfg-1", fmt.Sprintf("act-%d", generation))
		}
		_ = p.end(t, unix.SIGKILL)
		if rand.IntN(2) == 0 {
			if out, err := run(t, "stop-streams", "--data", data); err != nil {
				t.Fatalf("%v: %s", err, out)
			}
		}
	}
	p := startAgent(t, data)
	generation++
	if a := h.AwaitAttempt(h.Send("orders", generation, hubv1.StateRunning, "cfg-1", "")); a.State != hubv1.AttemptSucceeded {
		t.Errorf("%+v", a)
	}
	wait.Until(t, "the program holds its lock", func() (int, bool) {
		pid := programPID(t, dir)
		return pid, pid != 0
	})
	if clashes, err := os.ReadFile(filepath.Join(dir, "clashes")); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("two runs overlapped: %s %v", clashes, err)
	}
	h.Send("orders", generation+1, hubv1.StateStopped, "cfg-1", "")
	h.AwaitState("orders", hubv1.StateStopped, generation+1)
	if programPID(t, dir) != 0 {
		t.Error("stopped stream is still running")
	}
	if err := p.end(t, unix.SIGTERM); err != nil {
		t.Errorf("the agent ended with %v", err)
	}
	if starts(dir) == 0 {
		t.Error("nothing was started")
	}
}

func starts(dir string) int {
	raw, _ := os.ReadFile(filepath.Join(dir, "starts"))
	return bytes.Count(raw, []byte("\n"))
}

// holder returns the PID that last locked the database.
func holder(data string) int {
	raw, _ := os.ReadFile(filepath.Join(data, "agent.db.lock"))
	pid, _ := strconv.Atoi(strings.TrimSpace(string(raw)))
	return pid
}
