package console

import (
	"context"
	"errors"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/wait"
)

// display gives the VM "web" a display. connect adds a viewer, and also returns QEMU's end of its connection.
func (d *fixture) display() (connect func() (*watcher, net.Conn)) {
	err := d.store.Update(d.t.Context(), func(tx store.Tx) error {
		r := &vm.Record{Name: "web"}
		r.Spec.Devices.Display = true
		r.Status.State = metalv1.StateRunning
		return vm.Records.Create(tx, r)
	})
	if err != nil {
		d.t.Fatal(err)
	}
	accepted := make(chan net.Conn, 1)
	d.config.OpenDisplay = func(context.Context, string) (net.Conn, error) {
		ours, theirs := net.Pipe()
		accepted <- theirs
		return ours, nil
	}
	d.restart()
	return func() (*watcher, net.Conn) {
		w := d.watch("web", metalv1.ConsoleVNC)
		conn := <-accepted
		_ = conn.SetDeadline(time.Now().Add(wait.Timeout))
		d.t.Cleanup(func() { _ = conn.Close() })
		return w, conn
	}
}

func (d *fixture) wantDisplayConflict(want string) {
	d.t.Helper()
	_, err := d.broker.Open(d.t.Context(), token.Grant{VM: "web", Mode: metalv1.ConsoleVNC})
	if !errors.Is(err, vm.ErrConflict) || !strings.Contains(err.Error(), want) {
		d.t.Fatalf("Open = %v, want a conflict with %q", err, want)
	}
}

func TestDisplayIsRelayedToSeveralViewers(t *testing.T) {
	t.Parallel()
	d := newFixture(t)
	connect := d.display()
	for range maxDisplayViewers - 1 {
		connect()
	}
	w, qemu := connect()
	d.wantDisplayConflict("close one of them")

	w.send(websocket.MessageBinary, "RFB")
	if _, err := io.CopyN(qemu, qemu, 3); err != nil {
		t.Fatal(err)
	}
	w.until("RFB")
	_ = qemu.Close()
	if end := w.end(); end.Code != websocket.StatusNormalClosure {
		t.Errorf("the console ended with %v", end)
	}
	connect()
}

func TestDisplayDropsStalledViewer(t *testing.T) {
	t.Parallel()
	d := newFixture(t)
	d.config.PingInterval = 10 * time.Millisecond
	_, qemu := d.display()()
	if _, err := io.ReadAll(qemu); err != nil {
		t.Errorf("QEMU's connection was not closed: %v", err)
	}
}

func TestMissingDisplayIsExplained(t *testing.T) {
	t.Parallel()
	d := newFixture(t)
	d.record("web", 1)
	d.wantDisplayConflict("add a display")
	var stopped vm.Record
	stopped.Status.State = metalv1.StateStopped
	if _, err := d.broker.openDisplay(t.Context(), &stopped, token.Grant{}); err == nil || !strings.Contains(err.Error(), "not running") {
		t.Errorf("the error for a stopped VM is %v", err)
	}
}
