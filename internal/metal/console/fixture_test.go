package console

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/coder/websocket"
	"github.com/prometheus/client_golang/prometheus"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

// fixture is a broker with its base directory and store.
type fixture struct {
	t        *testing.T
	base     string
	store    store.Store
	broker   *Broker
	config   Config
	registry *prometheus.Registry
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	base, err := os.MkdirTemp("/tmp", "fh-console-") // t.TempDir is too long for a socket
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(base) })
	st := testkit.StoreIn(t, base, vm.Records.Kind)
	d := &fixture{t: t, base: base, store: st, config: Config{Store: st, BaseDir: base, Keys: &keyring{}}}
	d.restart()
	t.Cleanup(func() { d.broker.Close() })
	return d
}

// restart replaces the broker, as a restart of the host daemon does.
func (d *fixture) restart() {
	if d.broker != nil {
		d.broker.Close()
	}
	d.registry = prometheus.NewRegistry()
	d.config.Registry = d.registry
	d.broker = New(d.config)
}

// metric is the sum of a metric's values.
func (d *fixture) metric(name string) (sum float64) {
	d.t.Helper()
	families, err := d.registry.Gather()
	if err != nil {
		d.t.Fatal(err)
	}
	for _, f := range families {
		if f.GetName() == name {
			for _, m := range f.GetMetric() {
				sum += m.GetCounter().GetValue() + m.GetGauge().GetValue()
			}
		}
	}
	return sum
}

func (d *fixture) untilMetric(name string, want float64) {
	d.t.Helper()
	wait.Until(d.t, fmt.Sprint(name, " is ", want), func() (float64, bool) {
		got := d.metric(name)
		return got, got == want
	})
}

// record stores a running VM.
func (d *fixture) record(id string, slot int) {
	d.t.Helper()
	err := d.store.Update(d.t.Context(), func(tx store.Tx) error {
		r := &vm.Record{Name: id}
		r.Spec.Slot, r.Status.State = slot, metalv1.StateRunning
		return vm.Records.Create(tx, r)
	})
	if err != nil {
		d.t.Fatal(err)
	}
}

// machine stores a VM and starts its fake serial port.
func (d *fixture) machine(id string, slot int) *machine {
	d.t.Helper()
	d.record(id, slot)
	for _, dir := range []string{filepath.Dir(d.broker.logPath(id)), filepath.Dir(d.broker.serialPath(slot))} {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			d.t.Fatal(err)
		}
	}
	m := &machine{t: d.t, id: id, socket: d.broker.serialPath(slot), log: d.broker.logPath(id)}
	m.start()
	d.t.Cleanup(m.stop)
	return m
}

// waitAttached waits for the broker to connect to the port.
func (d *fixture) waitAttached(m *machine) {
	d.t.Helper()
	p := d.broker.port(m.id)
	wait.Until(d.t, "the port is drained", func() (string, bool) {
		p.mu.Lock()
		defer p.mu.Unlock()
		m.mu.Lock()
		defer m.mu.Unlock()
		return fmt.Sprintf("connected: %t, accepted: %t", p.connected, m.client != nil), p.connected && m.client != nil
	})
}

// machine emulates QEMU's serial port: it has one client, and writes to the client before the log.
type machine struct {
	t           *testing.T
	id          string
	socket, log string
	listener    net.Listener

	mu     sync.Mutex
	client net.Conn
	input  bytes.Buffer
}

func (m *machine) start() {
	m.t.Helper()
	_ = os.Remove(m.socket)
	l, err := net.Listen("unix", m.socket)
	if err != nil {
		m.t.Fatal(err)
	}
	m.listener = l
	go func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			m.mu.Lock()
			m.client = conn
			m.mu.Unlock()
			buf := make([]byte, 4096)
			for {
				n, err := conn.Read(buf)
				m.mu.Lock()
				m.input.Write(buf[:n])
				m.mu.Unlock()
				if err != nil {
					break
				}
			}
		}
	}()
}

func (m *machine) stop() {
	m.mu.Lock()
	defer m.mu.Unlock()
	_ = m.listener.Close()
	if m.client != nil {
		_ = m.client.Close()
		m.client = nil
	}
}

// print writes guest output. Like a real guest, it blocks until the client reads.
func (m *machine) print(data string) {
	m.mu.Lock()
	client := m.client
	m.mu.Unlock()
	if client != nil {
		_, _ = client.Write([]byte(data))
	}
	f, err := os.OpenFile(m.log, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600)
	if err == nil {
		_, err = f.WriteString(data)
		_ = f.Close()
	}
	if err != nil {
		m.t.Error(err)
	}
}

func (m *machine) received() string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.input.String()
}

func (m *machine) untilReceived(want string) {
	m.t.Helper()
	wait.Until(m.t, fmt.Sprintf("the guest receives %q", want), func() (string, bool) {
		got := m.received()
		return got, got == want
	})
}

// watcher is a console client.
type watcher struct {
	t    *testing.T
	conn *websocket.Conn
	ctx  context.Context
	seen strings.Builder
}

// serve returns the URL of a server that opens consoles without authentication.
func (d *fixture) serve() string {
	d.t.Helper()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		g := token.Grant{VM: strings.TrimPrefix(r.URL.Path, "/"), Mode: metalv1.ConsoleMode(r.URL.Query().Get("mode")), User: "ada"}
		h, err := d.broker.Open(r.Context(), g)
		if err != nil {
			http.Error(w, fmt.Sprintf("%T %v", err, err), http.StatusConflict)
			return
		}
		h.ServeHTTP(w, r)
	}))
	d.t.Cleanup(server.Close)
	return server.URL
}

func (d *fixture) watch(id string, mode metalv1.ConsoleMode) *watcher {
	d.t.Helper()
	ctx, cancel := context.WithTimeout(d.t.Context(), wait.Timeout)
	d.t.Cleanup(cancel)
	conn, resp, err := websocket.Dial(ctx, d.serve()+"/"+id+"?mode="+string(mode), nil)
	if err != nil {
		body := make([]byte, 1024)
		if resp != nil && resp.Body != nil {
			n, _ := resp.Body.Read(body)
			body = body[:n]
		}
		d.t.Fatalf("%v: %s", err, body)
	}
	conn.SetReadLimit(maxPending)
	d.t.Cleanup(func() { _ = conn.CloseNow() })
	return &watcher{t: d.t, conn: conn, ctx: ctx}
}

// until reads until the output ends with text.
func (w *watcher) until(text string) string {
	w.t.Helper()
	for !strings.HasSuffix(w.seen.String(), text) {
		_, data, err := w.conn.Read(w.ctx)
		if err != nil {
			w.t.Fatalf("waiting for %q after %.200q: %v", text, tail(w.seen.String()), err)
		}
		w.seen.Write(data)
	}
	return w.seen.String()
}

// end reads until the connection is closed.
func (w *watcher) end() websocket.CloseError {
	w.t.Helper()
	for {
		_, data, err := w.conn.Read(w.ctx)
		if err != nil {
			return websocket.CloseError{Code: websocket.CloseStatus(err), Reason: err.Error()}
		}
		w.seen.Write(data)
	}
}

func (w *watcher) send(kind websocket.MessageType, data string) {
	w.t.Helper()
	if err := w.conn.Write(w.ctx, kind, []byte(data)); err != nil {
		w.t.Fatal(err)
	}
}

func tail(s string) string { return s[max(0, len(s)-200):] }

// keyring is a fake guest agent that can be set to ignore keys.
type keyring struct {
	mu         sync.Mutex
	ignoreKeys bool
	keys       map[string][]string
	called     int
	// fetchesKeys makes the guest accept the offered key.
	fetchesKeys bool
	offered     []string
}

func (k *keyring) SetSessionKeys(_ context.Context, id string, keys []string) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.called++
	if k.ignoreKeys {
		return false
	}
	if k.keys == nil {
		k.keys = map[string][]string{}
	}
	k.keys[id] = keys
	return true
}

func (k *keyring) of(id string) []string {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.fetchesKeys {
		return k.offered
	}
	return k.keys[id]
}

func (k *keyring) OfferSessionKey(_, key string) (withdraw func()) {
	offer := func(keys ...string) {
		k.mu.Lock()
		defer k.mu.Unlock()
		k.offered = keys
	}
	offer(key)
	return func() { offer() }
}
