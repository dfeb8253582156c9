package qemu

import (
	"context"
	"crypto/rand"
	"fmt"
	"net"
)

// OpenDisplay returns a new connection to the VNC server of a VM that has a display.
func (h *Hypervisor) OpenDisplay(ctx context.Context, id string) (net.Conn, error) {
	m, err := h.runningMachine(ctx, id)
	if err != nil {
		return nil, err
	}
	name := "viewer-" + rand.Text() // Viewers can connect at the same time.
	conn, err := m.socketPair(ctx, name)
	if err != nil {
		return nil, err
	}
	arguments := object{"protocol": "vnc", "fdname": name, "skipauth": true}
	if err := m.execute(ctx, "add_client", arguments, nil); err != nil {
		_ = conn.Close()
		return nil, fmt.Errorf("add a viewer: %w", err)
	}
	return conn, nil
}
