package console

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/coder/websocket"
	"pgregory.net/rapid"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/testkit/property"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestScrollbackThenLiveOutput(t *testing.T) {
	d := newFixture(t)
	m := d.machine("a", 1)
	m.print("before anyone listened\n")
	d.broker.Attach("a")
	d.waitAttached(m)
	m.print("login: ")
	one := d.watch("a", metalv1.ConsoleTTY)
	one.until("before anyone listened\nlogin: ")
	two := d.watch("a", metalv1.ConsoleTTY)
	two.until("before anyone listened\nlogin: ")
	m.print("hello\n")
	one.until("login: hello\n")
	two.until("login: hello\n")
}

func TestViewersShareTheInput(t *testing.T) {
	d := newFixture(t)
	m := d.machine("a", 1)
	d.broker.Attach("a")
	d.waitAttached(m)
	one, two := d.watch("a", metalv1.ConsoleTTY), d.watch("a", metalv1.ConsoleTTY)
	one.send(websocket.MessageBinary, "ls")
	m.untilReceived("ls")
	two.send(websocket.MessageText, `{"resize":{"cols":120,"rows":40}}`)
	two.send(websocket.MessageBinary, "\r\x00\xff")
	m.untilReceived("ls\r\x00\xff")
}

// After a daemon restart, a viewer can connect before the broker has dialed the port.
func TestInputQueuedWhileConnecting(t *testing.T) {
	d := newFixture(t)
	m := d.machine("a", 1)
	m.stop()
	d.broker.Attach("a")
	w := d.watch("a", metalv1.ConsoleTTY)
	w.send(websocket.MessageBinary, "hello")
	m.start()
	m.untilReceived("hello")
}

func TestInvalidMessageClosesConsole(t *testing.T) {
	d := newFixture(t)
	m := d.machine("a", 1)
	d.broker.Attach("a")
	d.waitAttached(m)
	for _, text := range []string{"ls", "{}", `{"resize":{"cols":0,"rows":1}}`, `{"resize":{"cols":80}}`, `{"resize":{"cols":80,"rows":24},"x":1}`, `{"resize":{"cols":99999,"rows":24}}`} {
		w := d.watch("a", metalv1.ConsoleTTY)
		w.send(websocket.MessageText, text)
		if end := w.end(); end.Code != websocket.StatusUnsupportedData {
			t.Errorf("%s: %v", text, end)
		}
	}
	w := d.watch("a", metalv1.ConsoleTTY)
	w.send(websocket.MessageBinary, strings.Repeat("x", maxMessage+1))
	if end := w.end(); end.Code != websocket.StatusMessageTooBig {
		t.Errorf("%v", end)
	}
	if m.received() != "" {
		t.Errorf("guest received %.100q", m.received())
	}
}

func TestViewerSurvivesVMRestart(t *testing.T) {
	d := newFixture(t)
	m := d.machine("a", 1)
	d.broker.Attach("a")
	d.waitAttached(m)
	w := d.watch("a", metalv1.ConsoleTTY)
	m.print("first life\n")
	w.until("first life\n")
	m.stop()
	w.send(websocket.MessageBinary, "lost") // dropped, because the VM is down
	p := d.broker.port("a")
	wait.Until(t, "the broker notices the disconnect", func() (string, bool) {
		p.mu.Lock()
		defer p.mu.Unlock()
		return fmt.Sprintf("connected: %t", p.connected), !p.connected
	})
	m.print("output before the first viewer\n")
	m.start()
	d.broker.Attach("a")
	d.waitAttached(m)
	m.print("second life\n")
	if got := w.until("second life\n"); got != "first life\noutput before the first viewer\nsecond life\n" {
		t.Errorf("%q", got)
	}
	w.send(websocket.MessageBinary, "x")
	wait.Until(t, "the guest receives input", func() (string, bool) {
		got := m.received()
		return got, strings.HasSuffix(got, "x")
	})
}

// The broker restarts while the guest prints consecutive numbers.
func TestOutputContiguousAcrossRestarts(t *testing.T) {
	d := newFixture(t)
	m := d.machine("a", 1)
	stop, stopped := make(chan struct{}), make(chan int)
	go func() {
		n := 0
		for {
			select {
			case <-stop:
				stopped <- n
				return
			default:
				m.print(strconv.Itoa(n) + "\n")
				n++
			}
		}
	}()
	lives := 8
	if testing.Short() {
		lives = 3
	}
	for range lives {
		d.broker.Attach("a")
		w := d.watch("a", metalv1.ConsoleTTY)
		for w.seen.Len() < 64<<10 {
			_, data, err := w.conn.Read(w.ctx)
			if err != nil {
				t.Fatal(err)
			}
			w.seen.Write(data)
		}
		contiguous(t, w.seen.String())
		_ = w.conn.CloseNow()
		d.restart()
	}
	close(stop)
	last := <-stopped
	d.broker.Attach("a")
	w := d.watch("a", metalv1.ConsoleTTY)
	contiguous(t, w.until(fmt.Sprintf("\n%d\n", last-1)))
}

// contiguous checks that the lines are consecutive numbers. The first and last may be truncated.
func contiguous(t *testing.T, text string) {
	t.Helper()
	lines := strings.Split(text, "\n")
	lines = lines[1 : len(lines)-1]
	for i := 1; i < len(lines); i++ {
		before, err := strconv.Atoi(lines[i-1])
		now, err2 := strconv.Atoi(lines[i])
		if err != nil || err2 != nil || now != before+1 {
			t.Fatalf("%q is followed by %q", lines[i-1], lines[i])
		}
	}
}

func TestTrimLog(t *testing.T) {
	d := newFixture(t)
	m := d.machine("a", 1)
	d.broker.Attach("a")
	d.waitAttached(m)
	block := strings.Repeat(strings.Repeat("y", 1023)+"\n", 64)
	for range 20 << 4 { // 20 MiB
		m.print(block)
	}
	m.print("the end")
	d.watch("a", metalv1.ConsoleTTY).until("the end")
	info, err := os.Stat(m.log)
	if err != nil {
		t.Fatal(err)
	}
	if taken := info.Sys().(*syscall.Stat_t).Blocks * 512; taken < LogSize || taken > LogSize+2*trimEvery {
		t.Errorf("log uses %d bytes", taken)
	}
	data, err := os.ReadFile(m.log)
	if err != nil {
		t.Fatal(err)
	}
	if kept := data[len(data)-LogSize:]; bytes.IndexByte(kept, 0) >= 0 || !bytes.HasSuffix(kept, []byte("the end")) {
		t.Error("end of the log is corrupt")
	}
}

func TestConsoleWorksWithoutALog(t *testing.T) {
	d := newFixture(t)
	m := d.machine("a", 1)
	m.log = "/dev/null" // as on a full disk
	d.broker.Attach("a")
	d.waitAttached(m)
	w := d.watch("a", metalv1.ConsoleTTY)
	m.print("hello")
	w.until("hello")
	d.watch("a", metalv1.ConsoleTTY).until("hello")
}

func TestScrollbackOfStoppedVM(t *testing.T) {
	d := newFixture(t)
	m := d.machine("a", 1)
	m.print("kernel panic")
	m.stop()
	w := d.watch("a", metalv1.ConsoleTTY)
	w.until("kernel panic")
	w.send(websocket.MessageBinary, "hello?")
}

func TestRemove(t *testing.T) {
	d := newFixture(t)
	m := d.machine("a", 1)
	d.broker.Attach("a")
	d.waitAttached(m)
	m.print("x")
	w := d.watch("a", metalv1.ConsoleTTY)
	w.until("x")
	for range 2 {
		if err := d.broker.Remove(t.Context(), "a"); err != nil {
			t.Fatal(err)
		}
	}
	if end := w.end(); end.Code != websocket.StatusNormalClosure {
		t.Errorf("%v", end)
	}
	if _, err := os.Stat(m.log); !os.IsNotExist(err) {
		t.Errorf("log was not removed: %v", err)
	}
}

func TestPingTimeout(t *testing.T) {
	d := newFixture(t)
	d.config.PingInterval = 20 * time.Millisecond
	d.restart()
	m := d.machine("a", 1)
	d.broker.Attach("a")
	d.waitAttached(m)
	d.watch("a", metalv1.ConsoleTTY) // never reads, so never responds to pings
	d.untilMetric("freehold_console_sessions_total", 1)
	d.untilMetric("freehold_console_viewers", 0)
}

func TestCloseDisconnectsViewers(t *testing.T) {
	d := newFixture(t)
	m := d.machine("a", 1)
	d.broker.Attach("a")
	d.waitAttached(m)
	w := d.watch("a", metalv1.ConsoleTTY)
	m.print("x")
	w.until("x")
	closed := make(chan struct{})
	go func() { d.broker.Close(); close(closed) }()
	if end := w.end(); end.Code != websocket.StatusGoingAway {
		t.Errorf("%v", end)
	}
	<-closed
	d.broker.Attach("a")
	if _, err := d.broker.Open(t.Context(), token.Grant{VM: "a", Mode: metalv1.ConsoleTTY}); err == nil {
		t.Error("Open succeeded on a closed broker")
	}
}

func TestRing(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		limit := rapid.IntRange(1, 20).Draw(t, "limit")
		r, all := ring{limit: limit}, []byte{}
		for range rapid.IntRange(0, 20).Draw(t, "writes") {
			p := rapid.SliceOfN(rapid.Byte(), 0, 30).Draw(t, "p")
			r.write(p)
			all = append(all, p...)
			if want := all[max(0, len(all)-limit):]; !bytes.Equal(r.bytes(), want) {
				t.Fatalf("kept %v of %v", r.bytes(), all)
			}
		}
	})
}

func TestMissed(t *testing.T) {
	output := []byte("0123456789")
	for from := range output {
		for logged := from; logged <= len(output); logged++ {
			for _, first := range [][]byte{output[from:], output[from:min(from+3, len(output))]} {
				if got := missed(output[:logged], first); !bytes.Equal(got, output[:from]) {
					t.Errorf("the port begins with %q, the log has %q: missed %q", first, output[:logged], got)
				}
			}
		}
	}
	if got := missed([]byte("abc"), nil); string(got) != "abc" {
		t.Errorf("no initial output: missed %q", got)
	}
}

// scriptedConn calls step before each Read. An error from step replaces the read.
type scriptedConn struct {
	*net.UnixConn
	reads int
	step  func(read int) error
}

func (c *scriptedConn) Read(p []byte) (int, error) {
	c.reads++
	if err := c.step(c.reads); err != nil {
		return 0, err
	}
	return c.UnixConn.Read(p)
}

func TestDelayedFirstOutput(t *testing.T) {
	for name, c := range map[string]struct {
		read int    // the read before which the guest writes
		sent string // the part of the output that also reaches the socket
	}{
		"output as the settle period ends": {1, "one two"},
		"QEMU accepts the connection late": {2, "two"},
	} {
		t.Run(name, func(t *testing.T) {
			d := newFixture(t)
			m := d.machine("a", 1)
			conn, err := net.DialUnix("unix", nil, &net.UnixAddr{Name: m.socket})
			if err != nil {
				t.Fatal(err)
			}
			qemu := wait.Until(t, "the connection is accepted", func() (net.Conn, bool) {
				m.mu.Lock()
				defer m.mu.Unlock()
				return m.client, m.client != nil
			})
			p := newPort(d.broker, "a")
			p.drain(&scriptedConn{UnixConn: conn, step: func(read int) error {
				if read == c.read {
					_, err := io.WriteString(qemu, c.sent)
					if err := errors.Join(err, os.WriteFile(m.log, []byte("one two"), 0o600), qemu.Close()); err != nil {
						t.Error(err)
					}
				}
				if read == 1 {
					return os.ErrDeadlineExceeded
				}
				return nil
			}})
			if got := string(p.scrollback.bytes()); got != "one two" {
				t.Errorf("scrollback = %q, want %q", got, "one two")
			}
		})
	}
}
