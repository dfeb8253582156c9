package events

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/nats-io/nats-server/v2/server"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/prometheus/client_golang/prometheus"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// childEnv makes the test binary run as a child process: "server DIR", "nats DIR PORT" or "follow
// URL TOKEN".
const childEnv = "FREEHOLD_EVENTS_CHILD"

func TestMain(m *testing.M) {
	switch what := strings.Fields(os.Getenv(childEnv)); {
	case len(what) == 0:
		os.Exit(m.Run())
	case what[0] == "follow":
		fmt.Fprintln(os.Stdout, "error", follow(context.Background(), what[1], strings.ReplaceAll(what[2], "+", " ")))
	case what[0] == "server":
		fmt.Fprintln(os.Stdout, "error", writeAndPublish(what[1]))
	default:
		fmt.Fprintln(os.Stdout, "error", serveNATS(what[1], what[2]))
	}
	os.Exit(1)
}

var (
	logged = []store.Kind{{Name: "tenant"}, {Name: "group"}, {Name: "session"}}
	kinds  = []Kind{{Stored: "tenant", Name: "Tenant"}, {Stored: "group", Name: "NodeGroup", Locate: ScopeFromName}}
)

const validToken = "a valid token"

type fixture struct {
	t   testing.TB
	dir string
	store.Store
	config  Config
	service *Service
	stop    func()
}

func newFixture(t testing.TB) *fixture {
	t.Helper()
	f := &fixture{t: t, dir: t.TempDir()}
	f.use(testkit.StoreIn(t, f.dir, logged...))
	return f
}

func (f *fixture) use(s store.Store) {
	f.Store = s
	f.config = configOf(s, f.dir)
}

func configOf(s store.Store, dir string) Config {
	return Config{
		Store: s, Log: logged, Kinds: kinds, ServerID: "this", Logger: slog.New(slog.DiscardHandler),
		Embedded: &Embedded{Dir: filepath.Join(dir, "nats"), Listen: "127.0.0.1:0", Authenticate: onlyToken},
	}
}

func onlyToken(_ context.Context, text string) (Caller, error) {
	if text != validToken {
		return Caller{}, errors.New("refused")
	}
	return Caller{Name: "ann", ExpiresAt: time.Now().Add(time.Hour)}, nil
}

// start runs a service until stop, or the end of the test.
func (f *fixture) start() {
	f.t.Helper()
	f.config.Registry = prometheus.NewRegistry()
	s, err := New(f.config)
	if err != nil {
		f.t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_ = s.Run(ctx)
	}()
	f.service, f.stop = s, func() { cancel(); <-ended }
	f.t.Cleanup(f.stop)
}

func (f *fixture) update(change func(store.Tx) error) {
	f.t.Helper()
	if err := f.Update(f.t.Context(), change); err != nil {
		f.t.Fatal(err)
	}
}

// touch creates an object or changes its spec.
func touch(tx store.Tx, kind, name string) error {
	o, err := tx.Get(kind, name)
	if errors.Is(err, store.ErrNotFound) {
		return tx.Create(&store.Object{Kind: kind, Name: name, Spec: json.RawMessage(`{"secret":"x"}`)})
	}
	if err != nil {
		return err
	}
	o = o.Clone()
	o.Spec = fmt.Appendf(nil, `{"secret":"x","generation":%d}`, o.Generation+1)
	return tx.Update(o)
}

func (f *fixture) touch(kind string, names ...string) {
	f.t.Helper()
	f.update(func(tx store.Tx) error {
		var errs []error
		for _, name := range names {
			errs = append(errs, touch(tx, kind, name))
		}
		return errors.Join(errs...)
	})
}

// logged returns the changes that the stream should contain.
func (f *fixture) logged() (all []meta.Change) {
	f.t.Helper()
	if err := f.View(f.t.Context(), func(r store.Reader) error {
		batches, err := r.Changes(0, 1<<30, store.Query{Kind: "tenant"}, store.Query{Kind: "group"})
		for _, b := range batches {
			for _, m := range messages(map[string]Kind{"tenant": kinds[0], "group": kinds[1]}, b) {
				all = append(all, m.change)
			}
		}
		return err
	}); err != nil {
		f.t.Fatal(err)
	}
	return all
}

// follow reads the stream from its first message through the latest logged change.
func (f *fixture) follow(nc *nats.Conn) (all []meta.Change) {
	f.t.Helper()
	last := f.logged()
	return read(f.t, nc, last[len(last)-1])
}

func read(t testing.TB, nc *nats.Conn, until meta.Change) (all []meta.Change) {
	t.Helper()
	js, err := jetstream.New(nc)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	var c jetstream.Consumer
	wait.NoError(t, "the stream exists", func() error {
		once, cancel := context.WithTimeout(ctx, wait.Timeout/3) // a killed server never replies
		defer cancel()
		c, err = js.OrderedConsumer(once, meta.EventStream, jetstream.OrderedConsumerConfig{})
		return err
	})
	ms, err := c.Messages()
	if err != nil {
		t.Fatal(err)
	}
	defer ms.Stop()
	for {
		m, err := ms.Next(jetstream.NextContext(ctx))
		if err != nil {
			t.Fatalf("after %d messages, before %+v: %v", len(all), until, err)
		}
		var change meta.Change
		if err := json.Unmarshal(m.Data(), &change); err != nil {
			t.Fatal(err)
		}
		if want := subjectOf(change); m.Subject() != want {
			t.Errorf("%+v came on %s, want %s", change, m.Subject(), want)
		}
		all = append(all, change)
		if change == until {
			return all
		}
	}
}

func subjectOf(c meta.Change) string {
	if c.Kind == "" {
		return subject("log", "", c.Type)
	}
	return subject(c.Kind, c.Scope, c.Name)
}

// connect connects to the embedded server over TCP with a valid token.
func (f *fixture) connect(o ...nats.Option) *nats.Conn {
	f.t.Helper()
	var nc *nats.Conn
	wait.NoError(f.t, "a connection", func() (err error) {
		address := f.service.Address()
		if address == "" {
			return errors.Join(errors.New("not listening"), f.lastError())
		}
		nc, err = nats.Connect("nats://"+address, append([]nats.Option{nats.Token(validToken), nats.Timeout(wait.Timeout)}, o...)...)
		return err
	})
	f.t.Cleanup(nc.Close)
	return nc
}

// asPublisher connects to the embedded server with the publisher's permissions.
func (f *fixture) asPublisher() jetstream.JetStream {
	f.t.Helper()
	nc, err := f.service.embedded.connect(f.t.Context())
	if err != nil {
		f.t.Fatal(err)
	}
	f.t.Cleanup(nc.Close)
	js, err := jetstream.New(nc)
	if err != nil {
		f.t.Fatal(err)
	}
	return js
}

func (f *fixture) expectMatchesLog(got []meta.Change) {
	f.t.Helper()
	if diff := cmp.Diff(f.logged(), got); diff != "" {
		f.t.Errorf("the stream differs from the log (-log +stream):\n%.3000s", diff)
	}
}

// child is a re-executed test binary.
type child struct{ *proctest.Process }

func startChild(t testing.TB, what ...string) *child {
	t.Helper()
	cmd := exec.Command(os.Args[0])
	cmd.Env = append(os.Environ(), childEnv+"="+strings.Join(what, " "))
	return &child{proctest.Start(t, cmd)}
}

func (c *child) line(t testing.TB) string {
	t.Helper()
	line := c.NextLine()
	if strings.HasPrefix(line, "error") {
		t.Fatalf("the child printed %q", line)
	}
	return strings.TrimSpace(line)
}

// serveNATS runs an external NATS server and prints its port.
func serveNATS(dir, port string) error {
	o := &server.Options{Host: "127.0.0.1", JetStream: true, StoreDir: dir, NoLog: true, NoSigs: true, Username: "server", Password: "p"}
	if _, err := fmt.Sscan(port, &o.Port); err != nil {
		return err
	}
	s, err := server.NewServer(o)
	if err != nil {
		return err
	}
	s.Start()
	if !s.ReadyForConnections(wait.Timeout) {
		return errors.New("NATS did not start")
	}
	_, port, _ = strings.Cut(s.Addr().String(), ":")
	fmt.Fprintln(os.Stdout, port)
	select {}
}

func (f *fixture) lastError() error { return f.service.lastError() }
