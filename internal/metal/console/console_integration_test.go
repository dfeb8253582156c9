//go:build integration

package console

import (
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestSlowViewerDoesNotBlockGuest(t *testing.T) {
	d := newFixture(t)
	d.config.WriteTimeout = time.Second
	d.restart()
	m := d.machine("a", 1)
	d.broker.Attach("a")
	d.waitAttached(m)
	stuck, good := d.watch("a", metalv1.ConsoleTTY), d.watch("a", metalv1.ConsoleTTY)
	block := strings.Repeat(strings.Repeat("x", 1023)+"\n", 64)
	output := make(chan struct{})
	go func() {
		defer close(output)
		for range 24 << 4 { // 24 MiB, more than all buffers combined
			m.print(block)
		}
		m.print("done")
	}()
	// On a busy machine the other viewer may be dropped too. Only the guest's progress matters.
	go good.end()
	wait.Receive(t, "the guest finishes writing", output)
	wait.Until(t, "the viewer is disconnected", func() (float64, bool) {
		dropped := d.metric("freehold_console_viewers_dropped_total")
		return dropped, dropped >= 1
	})
	if end := stuck.end(); end.Code != websocket.StatusPolicyViolation && end.Code != -1 {
		t.Errorf("%v", end)
	}
	d.watch("a", metalv1.ConsoleTTY).until("done")
}
