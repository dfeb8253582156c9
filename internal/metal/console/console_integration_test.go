//go:build integration

package console

import (
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"

	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/testkit/wait"
)

// TestGuestDoesNotWaitForAViewer: one that never reads is cut off; the guest's own pace is the host's.
func TestGuestDoesNotWaitForAViewer(t *testing.T) {
	d := newDesk(t)
	d.config.Stall = time.Second
	d.restart()
	m := d.machine("a", 1)
	d.broker.Attach("a")
	d.attached(m)
	stuck, good := d.watch("a", token.TTY), d.watch("a", token.TTY)
	block := strings.Repeat(strings.Repeat("x", 1023)+"\n", 64)
	said := make(chan struct{})
	go func() {
		defer close(said)
		for range 24 << 4 { // 24 MiB: more than all buffers on the way
			m.say(block)
		}
		m.say("done")
	}()
	// The other viewer may be cut off too where the machine is busy; it is the guest that must go on.
	go good.end()
	wait.Receive(t, "the guest finishes writing", said)
	wait.Until(t, "the viewer is cut off", func() (float64, bool) {
		dropped := d.metric("freehold_console_viewers_dropped_total")
		return dropped, dropped >= 1
	})
	if end := stuck.end(); end.Code != websocket.StatusPolicyViolation && end.Code != -1 {
		t.Errorf("%v", end)
	}
	d.watch("a", token.TTY).until("done")
}
