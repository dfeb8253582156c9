package events

import (
	"bufio"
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

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

// childOf, in the environment, makes the test binary a process to be killed: "plane FOLDER", "nats FOLDER PORT", "follow URL TOKEN".
const childOf = "FREEHOLD_EVENTS_CHILD"

func TestMain(m *testing.M) {
	switch what := strings.Fields(os.Getenv(childOf)); {
	case len(what) == 0:
		os.Exit(m.Run())
	case what[0] == "follow":
		fmt.Fprintln(os.Stdout, "error", follow(context.Background(), what[1], strings.ReplaceAll(what[2], "+", " ")))
	case what[0] == "plane":
		fmt.Fprintln(os.Stdout, "error", writeAndPublish(what[1]))
	default:
		fmt.Fprintln(os.Stdout, "error", serveNATS(what[1], what[2]))
	}
	os.Exit(1)
}

var (
	logged = []store.Kind{{Name: "tenant"}, {Name: "group"}, {Name: "session"}}
	kinds  = []Kind{{Stored: "tenant", Name: "Tenant"}, {Stored: "group", Name: "NodeGroup", Locate: Below}}
)

const pass = "a token of the plane"

type fixture struct {
	t      testing.TB
	folder string
	store.Store
	config  Config
	service *Service
	stop    func()
}

func newFixture(t testing.TB) *fixture {
	t.Helper()
	f := &fixture{t: t, folder: t.TempDir()}
	f.use(testkit.StoreIn(t, f.folder, logged...))
	return f
}

func (f *fixture) use(s store.Store) {
	f.Store = s
	f.config = configOf(s, f.folder)
}

func configOf(s store.Store, folder string) Config {
	return Config{
		Store: s, Log: logged, Kinds: kinds, Plane: "this", Logger: slog.New(slog.DiscardHandler),
		Embedded: &Embedded{Folder: filepath.Join(folder, "nats"), Listen: "127.0.0.1:0", Authenticate: onlyToken},
	}
}

func onlyToken(_ context.Context, text string) (Caller, error) {
	if text != pass {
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

// logged is what the change log says that followers are to be told.
func (f *fixture) logged() (all []client.Change) {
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

// follow reads a stream from its first message to the change that the log ends with.
func (f *fixture) follow(nc *nats.Conn) (all []client.Change) {
	f.t.Helper()
	last := f.logged()
	return read(f.t, nc, last[len(last)-1])
}

func read(t testing.TB, nc *nats.Conn, until client.Change) (all []client.Change) {
	t.Helper()
	js, err := jetstream.New(nc)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	var c jetstream.Consumer
	wait.NoError(t, "the stream exists", func() error {
		once, cancel := context.WithTimeout(ctx, wait.Timeout/3) // a server that is killed leaves requests without an answer
		defer cancel()
		c, err = js.OrderedConsumer(once, client.EventStream, jetstream.OrderedConsumerConfig{})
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
		var change client.Change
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

func subjectOf(c client.Change) string {
	if c.Kind == "" {
		return subject("log", "", c.Type)
	}
	return subject(c.Kind, c.Scope, c.Name)
}

// connect follows the embedded server from outside, as whom the token belongs to.
func (f *fixture) connect(o ...nats.Option) *nats.Conn {
	f.t.Helper()
	var nc *nats.Conn
	wait.NoError(f.t, "a connection", func() (err error) {
		address := f.service.Address()
		if address == "" {
			return errors.Join(errors.New("not listening"), f.trouble())
		}
		nc, err = nats.Connect("nats://"+address, append([]nats.Option{nats.Token(pass), nats.Timeout(wait.Timeout)}, o...)...)
		return err
	})
	f.t.Cleanup(nc.Close)
	return nc
}

// inside is the embedded server as the plane itself sees it.
func (f *fixture) inside() jetstream.JetStream {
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

// same compares what followers were told with the log.
func (f *fixture) same(got []client.Change) {
	f.t.Helper()
	if diff := cmp.Diff(f.logged(), got); diff != "" {
		f.t.Errorf("the stream is not the log (-log +stream):\n%.3000s", diff)
	}
}

// child is this program, started again to be killed.
type child struct {
	cmd *exec.Cmd
	out *bufio.Reader
}

func startChild(t testing.TB, what ...string) *child {
	t.Helper()
	c := &child{cmd: exec.Command(os.Args[0])}
	c.cmd.Env = append(os.Environ(), childOf+"="+strings.Join(what, " "))
	c.cmd.Stderr = os.Stderr
	out, err := c.cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := c.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	c.out = bufio.NewReader(out)
	t.Cleanup(c.kill)
	return c
}

func (c *child) line(t testing.TB) string {
	t.Helper()
	line, err := c.out.ReadString('\n')
	if err != nil || strings.HasPrefix(line, "error") {
		t.Fatalf("the child: %q %v", line, err)
	}
	return strings.TrimSpace(line)
}

func (c *child) kill() {
	_ = c.cmd.Process.Kill()
	_ = c.cmd.Wait()
}

// serveNATS is a cluster of somebody else's. It prints its port.
func serveNATS(folder, port string) error {
	o := &server.Options{Host: "127.0.0.1", JetStream: true, StoreDir: folder, NoLog: true, NoSigs: true, Username: "plane", Password: "p"}
	if _, err := fmt.Sscan(port, &o.Port); err != nil {
		return err
	}
	s, err := server.NewServer(o)
	if err != nil {
		return err
	}
	s.Start()
	if !s.ReadyForConnections(wait.Timeout) {
		return errors.New("it does not start")
	}
	_, port, _ = strings.Cut(s.Addr().String(), ":")
	fmt.Fprintln(os.Stdout, port)
	select {}
}

func (f *fixture) trouble() error { return f.service.failure() }
