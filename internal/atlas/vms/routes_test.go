package vms

import (
	"context"
	"crypto/ed25519"
	"errors"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coder/websocket"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/memnet"
)

// frontend serves the routes in memory. The consoles of host h1 echo, and close on "exit".
type frontend struct {
	*client.Client
	revoked  atomic.Bool
	shutdown func()
}

func serve(t *testing.T, f *fixture) *frontend {
	var network memnet.Network
	transport := &http.Transport{DialContext: network.Dial, DisableKeepAlives: true}
	listen := func(address string, h http.Handler) (stop func()) {
		l, err := network.Listen("tcp", address)
		f.must(err)
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan error)
		go func() { done <- rest.Serve(ctx, l, h, rest.ServeOptions{}) }()
		t.Cleanup(func() { f.must(<-done) })
		return cancel
	}
	f.Host("h1").Handle("GET /v1/vms/{id}/console", func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Query().Get("mode") == "ssh" || r.Header.Get(metalv1.ConsoleTokenHeader) == "" {
			atlastest.WriteError(w, metalv1.CodeConflict, "the guest has no SSH server")
			return
		}
		conn, err := websocket.Accept(w, r, nil)
		for err == nil {
			kind, data, readErr := conn.Read(r.Context())
			if readErr != nil || string(data) == "exit" {
				_ = conn.Close(websocket.StatusNormalClosure, "session ended")
				return
			}
			err = conn.Write(r.Context(), kind, data)
		}
	})
	listen("192.0.2.1:9000", f.Host("h1"))

	front, mux := &frontend{}, http.NewServeMux()
	config := apitest.AllowAll()
	config.Prefixes = []string{"/"}
	config.Caller = func(context.Context) string { return "ada" }
	config.Authorize = func(context.Context, rest.Access) error {
		if front.revoked.Load() {
			return rest.Forbidden("revoked")
		}
		return nil
	}
	api := rest.New(mux, config)
	Register(api, Routes{
		Store: f.Store, Signer: metal.Signer{KeyID: "test", Key: ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))},
		Connect: func(*atlas.Host) *metal.Client {
			return metal.New("http://192.0.2.1:9000", &http.Client{Transport: transport})
		},
	})
	front.shutdown = listen("192.0.2.2:80", api.Handler())
	var err error
	front.Client, err = client.New(client.Config{Server: "http://192.0.2.2:80", HTTPClient: &http.Client{Transport: transport}})
	f.must(err)
	return front
}

func TestConsole(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.create("web")
		f.ready("web")
		front, ctx := serve(t, f), t.Context()
		for _, c := range []struct {
			end  func(*websocket.Conn)
			want websocket.StatusCode
		}{
			{func(conn *websocket.Conn) { f.must(conn.Write(ctx, websocket.MessageBinary, []byte("exit"))) }, websocket.StatusNormalClosure},
			{func(*websocket.Conn) { front.revoked.Store(true) }, websocket.StatusPolicyViolation},
			{func(*websocket.Conn) { front.shutdown() }, websocket.StatusGoingAway},
		} {
			front.revoked.Store(false)
			conn, err := front.OpenConsole(ctx, "web", metalv1.ConsoleTTY)
			f.must(err)
			// Stay idle for longer than any timeout of the server.
			time.AfterFunc(5*time.Minute, func() { _ = conn.Write(ctx, websocket.MessageText, []byte("resize")) })
			kind, data, err := conn.Read(ctx)
			f.must(err)
			equal(t, "echo", kind.String()+" "+string(data), "MessageText resize")
			c.end(conn)
			_, _, err = conn.Read(ctx)
			equal(t, "close status", websocket.CloseStatus(err), c.want)
		}
		f.View(func(r store.Reader) error {
			entries, err := r.Scan("audit", store.Scan{})
			if len(entries) != 3 || !strings.Contains(string(entries[0].Data), `"ada"`) {
				t.Errorf("audit log = %v, want three entries of ada", entries)
			}
			return err
		})
	})
}

func TestRouteErrors(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.create("web")
		f.create("off", func(s *spec) { s.Power = atlasv1.PowerStopped })
		f.create("huge", memory(8192))
		f.ready("web")
		f.ready("off")
		front, ctx := serve(t, f), t.Context()
		fails := func(code int, text string) func(any, error) {
			return func(_ any, err error) {
				t.Helper()
				if e, ok := errors.AsType[*client.Error](err); !ok || e.Code != code || !strings.Contains(e.Message, text) {
					t.Errorf("error = %v, want %d with %q", err, code, text)
				}
			}
		}
		usage, err := front.VMUsage(ctx, "web")
		f.must(err)
		equal(t, "memory", usage.MemoryBytes, 1<<30)
		fails(http.StatusConflict, "not running")(front.VMUsage(ctx, "off"))
		fails(http.StatusNotFound, `"nope" not found`)(front.OpenConsole(ctx, "nope", ""))
		fails(http.StatusBadRequest, "tty or ssh")(front.OpenConsole(ctx, "web", "rdp"))
		fails(http.StatusConflict, "not on a host")(front.OpenConsole(ctx, "huge", ""))
		fails(http.StatusConflict, "no SSH server")(front.OpenConsole(ctx, "web", metalv1.ConsoleSSH))
		f.setReady("h1", false)
		fails(http.StatusServiceUnavailable, "unreachable")(front.OpenConsole(ctx, "web", ""))
	})
}
