package rollout

import (
	"bytes"
	"slices"
	"strings"
	"testing"
)

func TestAppendErrors(t *testing.T) {
	log := `user: warning: [2026-01-02T03:04:05.1Z]: 2026/01/02 03:04:05 running Talos installer v1.12.7
user: warning: [2026-01-02T03:04:05.1Z]: Error: write /boot/hunter2/vmlinuz: no space left on device
user: warning: [2026-01-02T03:04:05.1Z]: Usage:
user: warning: [2026-01-02T03:04:05.1Z]: 2026/01/02 03:04:05 Error: write /boot/hunter2/vmlinuz: no space left on device
kern:     err: [2026-01-02T03:04:05.1Z]: ACPI Error: no handler for region
user: warning: [2026-01-02T03:04:05.1Z]: [talos] controller failed {"component": "controller-runtime"}
user: warning: [2026-01-02T03:04:05.1Z]: [talos] task upgrade (1/1): failed: task "upgrade" failed: exit code 1
user: warning: [2026-01-02T03:04:05.1Z]: [talos] phase upgrade (10/14): failed
user: warning: [2026-01-02T03:04:05.1Z]: [talos] upgrade sequence: failed`
	redact := strings.NewReplacer("hunter2", "B").Replace
	got := appendErrors([]string{"oldest error", "older error"}, bytes.Split([]byte(log), []byte("\n")), redact)
	want := []string{
		"older error", "Error: write /boot/B/vmlinuz: no space left on device", `task upgrade (1/1): failed: task "upgrade" failed: exit code 1`,
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
