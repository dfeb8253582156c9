package console

import (
	"context"
	"fmt"
	"net/http"
	"sync"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
)

// maxDisplayViewers limits the viewers of one display. QEMU buffers frames for each of them, which counts
// against the VM's memory limit.
const maxDisplayViewers = 4

// openDisplay returns a handler that relays RFB between a viewer and QEMU until either disconnects.
func (b *Broker) openDisplay(ctx context.Context, r *vm.Record, g token.Grant) (http.Handler, error) {
	if r.Status.State != metalv1.StateRunning && r.Status.State != metalv1.StatePaused {
		return nil, displayConflict("the virtual machine is not running")
	}
	if !vm.DevicesOf(r).Display {
		return nil, displayConflict("the virtual machine was started without one; add a display and restart it")
	}
	if !b.displayViewers.add(r.Name) {
		return nil, displayConflict(fmt.Sprintf("it already has %d viewers; close one of them", maxDisplayViewers))
	}
	// If a viewer that gives up could interrupt this, QEMU would be left with an unused descriptor.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), b.cfg.LoginTimeout)
	defer cancel()
	conn, err := b.cfg.OpenDisplay(ctx, r.Name)
	if err != nil {
		b.displayViewers.remove(r.Name)
		return nil, rest.Unavailable("cannot open the display: %s", reason(err))
	}
	disconnect := sync.OnceFunc(func() {
		_ = conn.Close()
		b.displayViewers.remove(r.Name)
	})
	return b.handler(g, session{
		output: func(ctx context.Context, s *socket) error {
			defer disconnect()
			defer context.AfterFunc(ctx, disconnect)()
			return relay(ctx, conn, s)
		},
		input: func(_ context.Context, data []byte) error {
			_, err := conn.Write(data)
			return err
		},
		resize: func(terminalSize) error { return errProtocol },
		close:  disconnect,
	}), nil
}

func displayConflict(cause string) error {
	return &vm.RejectedError{Err: vm.ErrConflict, Message: "cannot open the display: " + cause}
}

// viewerCounts counts the viewers of each VM's display.
type viewerCounts struct {
	mu   sync.Mutex
	byVM map[string]int
}

// add counts a viewer. It returns false if the display has no room for it.
func (c *viewerCounts) add(id string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.byVM[id] >= maxDisplayViewers {
		return false
	}
	c.byVM[id]++
	return true
}

func (c *viewerCounts) remove(id string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.byVM[id]--
	if c.byVM[id] == 0 {
		delete(c.byVM, id)
	}
}
