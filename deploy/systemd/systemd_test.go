package systemd

import (
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// A second unit, whether in a script, a Go string or a guide, would lack the restrictions of the first.
func TestAgentHasOneUnit(t *testing.T) {
	grep := exec.CommandContext(t.Context(), "git", "grep", "--untracked", "-lIE", "Exec[S]tart=.*agent")
	grep.Dir = "../.."
	out, err := grep.Output()
	if err != nil {
		t.Fatalf("git grep: %v", err)
	}
	want := []string{"deploy/systemd/freehold-agent.service", "deploy/systemd/stream-node.conf"}
	if got := strings.Fields(string(out)); !slices.Equal(got, want) {
		t.Errorf("files that start the agent = %q, want %q", got, want)
	}
}

func TestAgentIsUnprivileged(t *testing.T) {
	for _, setting := range []string{"User=freehold-agent", "CapabilityBoundingSet=", "NoNewPrivileges=yes", "ProtectSystem=strict"} {
		if !strings.Contains(AgentUnit, "\n"+setting+"\n") {
			t.Errorf("the unit lacks %s", setting)
		}
	}
	allowed := []string{"After", "ExecStartPre", "ExecStart", "TimeoutStartSec", "RestartPreventExitStatus"}
	for _, match := range regexp.MustCompile(`(?m)^\s*(\w+)\s*=`).FindAllStringSubmatch(StreamNodeDropIn, -1) {
		if !slices.Contains(allowed, match[1]) {
			t.Errorf("the drop-in overrides %s", match[1])
		}
	}
	// The prefixes + and ! exempt a command from User=.
	if line := regexp.MustCompile(`ExecStart=[-@:]*[+!].*`).FindString(AgentUnit + StreamNodeDropIn); line != "" {
		t.Errorf("%s runs as root", line)
	}
}
