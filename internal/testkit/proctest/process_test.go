package proctest_test

import (
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestOutputIsReadableAfterExit(t *testing.T) {
	p := proctest.Start(t, exec.Command("sh", "-c", "echo log >&2; echo ready api=here; echo more; exit 3"))
	if code := p.ExitCode(); code != 3 {
		t.Errorf("ExitCode = %d, want 3", code)
	}
	for _, want := range []string{"ready api=here", "more"} {
		if got := p.NextLine(); got != want {
			t.Errorf("NextLine = %q, want %q", got, want)
		}
	}
	if got := p.ReadyField("api"); got != "here" {
		t.Errorf("ReadyField = %q, want here", got)
	}
	if got, want := p.Output(), "ready api=here\nmore\nlog\n"; got != want {
		t.Errorf("Output = %q, want %q", got, want)
	}
}

func TestGrandchildSurvivesKill(t *testing.T) {
	p := proctest.Start(t, exec.Command("sh", "-c", `(trap 'echo survived; exit' TERM; sh -c 'echo $PPID'; while sleep 0.01; do :; done) & wait`))
	grandchild, err := strconv.Atoi(p.ReadyLine())
	if err != nil {
		t.Fatal(err)
	}
	p.Kill()
	if err := syscall.Kill(grandchild, syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the grandchild writes", func() (string, bool) {
		output := p.Output()
		return output, strings.Contains(output, "survived")
	})
}

func TestOwnerDeterminesCleanupOrder(t *testing.T) {
	var p *proctest.Process
	t.Cleanup(func() {
		if p.Running() {
			t.Error("the process outlived its owner")
		}
	})
	owner := proctest.NewOwner(t, syscall.SIGTERM)
	t.Cleanup(func() {
		if !p.Running() {
			t.Error("the process was stopped before its owner's cleanup")
		}
	})
	t.Run("start", func(t *testing.T) { p = owner.Start(t, exec.Command("sleep", "600")) })
}
