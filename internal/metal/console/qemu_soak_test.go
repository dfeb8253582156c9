//go:build integration && soak

//soak:part guests

package console

import (
	"regexp"
	"strings"
	"testing"

	"github.com/coder/websocket"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest"
)

func TestMain(m *testing.M) { qemutest.Main(m, nil) }

var boot = regexp.MustCompile(`(?m)^= (\S+)\r?\n`)

// bootID queries the guest's boot ID.
func (w *watcher) bootID() string {
	w.t.Helper()
	from := w.seen.Len()
	w.send(websocket.MessageBinary, "boot\n")
	for {
		if m := boot.FindStringSubmatch(w.seen.String()[from:]); m != nil {
			return m[1]
		}
		w.read()
	}
}

// boots waits until the guest has started n times.
func (w *watcher) boots(n int) {
	w.t.Helper()
	for strings.Count(w.seen.String(), "ready ") < n || !strings.HasSuffix(w.seen.String(), "\n") {
		w.read()
	}
}

func (w *watcher) read() {
	w.t.Helper()
	_, data, err := w.conn.Read(w.ctx)
	if err != nil {
		w.t.Fatalf("after %q: %v", tail(w.seen.String()), err)
	}
	w.seen.Write(data)
}

func TestConsoleWithQEMU(t *testing.T) {
	rig := qemutest.New(t)
	d := newFixture(t)
	d.config.BaseDir = rig.Config.BaseDir
	d.restart()
	m := rig.Machine("a", 1, 64<<20)
	d.record("a", 1)
	if err := rig.Launch(t.Context(), m); err != nil {
		t.Fatal(err)
	}
	d.broker.Attach("a")
	w := d.watch("a", metalv1.ConsoleTTY)
	w.boots(1)
	first := w.bootID()
	stuck := d.watch("a", metalv1.ConsoleTTY) // reads nothing
	if again := w.bootID(); again != first {
		t.Errorf("boot id %q became %q", first, again)
	}
	_ = stuck.conn.CloseNow()
	_ = w.conn.CloseNow()

	// The guest and its scrollback survive a daemon restart.
	d.restart()
	d.broker.Attach("a")
	w = d.watch("a", metalv1.ConsoleTTY)
	w.boots(1)
	for strings.Count(w.seen.String(), "= "+first) < 2 {
		w.read()
	}
	if again := w.bootID(); again != first {
		t.Errorf("boot id %q became %q", first, again)
	}

	// The viewer stays connected across a VM restart.
	if err := rig.Kill(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	m.RestartGeneration++
	if err := rig.Launch(t.Context(), m); err != nil {
		t.Fatal(err)
	}
	d.broker.Attach("a")
	w.boots(2)
	if second := w.bootID(); second == first {
		t.Errorf("the boot id is still %q", second)
	}
}
