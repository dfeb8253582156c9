package main

import (
	"encoding/json"
	"net/http"
	"os"
	"os/exec"
	"testing"

	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/proctest"
)

// TestMain runs main when a test re-executes this binary.
func TestMain(m *testing.M) {
	if os.Getenv("TALOSIM_TEST_MAIN") != "" {
		main()
		return
	}
	os.Exit(m.Run())
}

func start(t *testing.T, args ...string) (*proctest.Process, ready) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), os.Args[0], args...)
	cmd.Env = append(os.Environ(), "TALOSIM_TEST_MAIN=1")
	p := proctest.Start(t, cmd)
	line := p.ReadyLine()
	var r ready
	if err := json.Unmarshal([]byte(line), &r); err != nil {
		t.Fatalf("ready line %q: %v", line, err)
	}
	return p, r
}

func stop(t *testing.T, p *proctest.Process) {
	t.Helper()
	if code := p.Terminate(); code != 0 {
		t.Fatalf("exit code %d after SIGTERM, want 0", code)
	}
}

func TestRestartKeepsMachines(t *testing.T) {
	dir := t.TempDir()
	p, first := start(t, "--machines", "2", "--timing", "fast", "--dir", dir)
	if len(first.Machines) != 2 {
		t.Fatalf("ready: %+v", first)
	}
	var list struct {
		Machines []struct {
			Address string `json:"address"`
			Stage   string `json:"stage"`
		} `json:"machines"`
	}
	apitest.Client{T: t, URL: first.Control}.Do(http.MethodGet, "/machines", nil).Decode(&list)
	if len(list.Machines) != 2 {
		t.Errorf("list: %+v", list)
	}
	stop(t, p)
	p, second := start(t, "--machines", "3", "--timing", "fast", "--dir", dir)
	if len(second.Machines) != 3 {
		t.Fatalf("ready after a restart: %+v", second)
	}
	known := map[machineLine]bool{}
	for _, m := range second.Machines {
		known[m] = true
	}
	for _, m := range first.Machines {
		if !known[m] {
			t.Errorf("machine %+v was not restored", m)
		}
	}
	stop(t, p)
}

func TestInvalidFlags(t *testing.T) {
	for _, args := range [][]string{
		{"--timing", "slow"}, {"--addresses", "10.0.0.1"}, {"--addresses", "x"}, {"--control", "0.0.0.0:0", "--machines", "0"}, {"stray"},
	} {
		if err := run(args); err == nil {
			t.Errorf("%q was accepted", args)
		}
	}
}
