package rollout

import (
	"bytes"
	"slices"
	"testing"
)

func TestAppendErrors(t *testing.T) {
	log := `2026/01/02 03:04:05.000001 running Talos installer v1.12.7
2026/01/02 03:04:05.000002 Error: write /boot/B/vmlinuz: no space left on device
Usage:
  installer install [flags]
2026/01/02 03:04:05.000003 Error: write /boot/B/vmlinuz: no space left on device
2026/01/02 03:04:06.000001 [talos] task upgrade (1/1): failed: task "upgrade" failed: exit code 1
2026/01/02 03:04:06.000002 [talos] phase upgrade (10/14): failed
2026/01/02 03:04:06.000003 [talos] upgrade sequence: failed`
	got := appendErrors([]string{"oldest error", "older error"}, bytes.Split([]byte(log), []byte("\n")))
	want := []string{
		"older error", "Error: write /boot/B/vmlinuz: no space left on device", `task upgrade (1/1): failed: task "upgrade" failed: exit code 1`,
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
