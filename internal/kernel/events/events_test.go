package events

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/prometheus/client_golang/prometheus"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestChangesArePublishedInOrder(t *testing.T) {
	f := newFixture(t)
	f.touch("tenant", "before") // the first revision
	f.start()
	nc := f.connect()
	live := make(chan *nats.Msg, 10)
	sub, err := nc.ChanSubscribe("freehold.nodegroup.prod.>", live)
	if err != nil {
		t.Fatal(err)
	}
	if err := nc.Flush(); err != nil {
		t.Fatal(err)
	}
	f.touch("session", "s") // not a published kind
	f.touch("group", "prod/workers", "other/workers")
	f.update(func(tx store.Tx) error {
		_, err := tx.Delete("tenant", "before", 0)
		return errors.Join(err, touch(tx, "session", "s"))
	})
	f.expectMatchesLog(f.follow(nc))
	m := wait.Receive(t, "a message for the subscriber", live)
	var c meta.Change
	if err := json.Unmarshal(m.Data, &c); err != nil {
		t.Fatal(err)
	}
	if m.Subject != "freehold.nodegroup.prod.workers" || c.Type != meta.Added || c.Kind != "NodeGroup" || c.Scope != "prod" || c.Name != "workers" || c.UID == "" {
		t.Errorf("%s: %s", m.Subject, m.Data)
	}
	if strings.Contains(string(m.Data), "secret") {
		t.Errorf("the message contains the spec: %s", m.Data)
	}
	if err := sub.Unsubscribe(); err != nil {
		t.Error(err)
	}

	f.stop()
	f.touch("tenant", "while", "stopped")
	f.start()
	f.touch("tenant", "after")
	f.expectMatchesLog(f.follow(f.connect()))
}

func TestSubscriberAuthorization(t *testing.T) {
	f := newFixture(t)
	var revoked atomic.Bool
	f.config.Embedded.Authenticate = func(ctx context.Context, text string) (Caller, error) {
		if revoked.Load() {
			return Caller{}, errors.New("revoked")
		}
		return onlyToken(ctx, text)
	}
	f.touch("tenant", "a")
	f.start()
	gone := make(chan struct{})
	nc := f.connect(nats.NoReconnect(), nats.ClosedHandler(func(*nats.Conn) { close(gone) }))
	f.expectMatchesLog(f.follow(nc))
	url := "nats://" + f.service.Address()
	for name, o := range map[string]nats.Option{
		"nobody":            func(*nats.Options) error { return nil },
		"another token":     nats.Token("guessed"),
		"an empty password": nats.UserInfo("ann", ""),
	} {
		if c, err := nats.Connect(url, o, nats.Timeout(wait.Timeout)); !errors.Is(err, nats.ErrAuthorization) {
			t.Errorf("%s: %v, want ErrAuthorization", name, err)
			if c != nil {
				c.Close()
			}
		}
	}
	js, err := jetstream.New(nc)
	if err != nil {
		t.Fatal(err)
	}
	refused := make(chan error, 10)
	nc.SetErrorHandler(func(_ *nats.Conn, _ *nats.Subscription, err error) { refused <- err })
	for _, subject := range []string{"freehold.tenant._.a", "$JS.API.STREAM.PURGE.freehold", "$JS.API.STREAM.DELETE.freehold", "$JS.API.STREAM.CREATE.mine", "$JS.API.STREAM.UPDATE.freehold"} {
		if err := errors.Join(nc.Publish(subject, []byte("{}")), nc.Flush()); err != nil {
			t.Fatal(err)
		}
		err := wait.Receive(t, "publishing on "+subject+" is refused", refused)
		if !errors.Is(err, nats.ErrPermissionViolation) || !strings.Contains(err.Error(), subject) {
			t.Errorf("%s: %v", subject, err)
		}
	}
	if _, err := js.CreateOrUpdateConsumer(t.Context(), meta.EventStream, jetstream.ConsumerConfig{Durable: "mine", FilterSubject: "freehold.tenant.>"}); err != nil {
		t.Errorf("create consumer: %v", err)
	}
	revoked.Store(true)
	wait.Receive(t, "the connection of the revoked token is closed", gone)
}

func TestGapAfterCompaction(t *testing.T) {
	f := newFixture(t)
	f.touch("tenant", "a")
	f.start()
	before := f.follow(f.connect())
	f.stop()
	for range 10 {
		f.touch("tenant", "a")
	}
	if err := f.Compact(t.Context(), -time.Hour, 3); err != nil {
		t.Fatal(err)
	}
	f.start()
	got := f.follow(f.connect())
	kept := f.logged()
	if len(kept) != 3 || len(got) != len(before)+1+len(kept) {
		t.Fatalf("%d changes retained, got %+v", len(kept), got)
	}
	if gap := got[len(before)]; gap != (meta.Change{Type: meta.Gap, Revision: kept[0].Revision - 1}) {
		t.Errorf("%+v", gap)
	}
	f.expectMatchesLog(got[len(before)+1:])
}

func TestGapAfterRestore(t *testing.T) {
	f := newFixture(t)
	for range 5 {
		f.touch("tenant", "a")
	}
	f.start()
	before := f.follow(f.connect())
	f.stop()
	// Pair an older store with the current stream.
	f.use(testkit.StoreIn(t, filepath.Join(f.dir, "backup"), logged...))
	f.config.Embedded.Dir = filepath.Join(f.dir, "nats")
	f.touch("tenant", "a")
	f.start()
	nc := f.connect()
	wait.NoError(t, "the publisher is running", f.lastError)
	restored := f.revision()
	f.touch("tenant", "b")
	got := f.follow(nc)
	if len(got) != len(before)+2 || got[len(before)] != (meta.Change{Type: meta.Gap, Revision: restored}) || got[len(before)+1].Name != "b" {
		t.Errorf("%+v", got[len(before):])
	}
	if n := nc.Stats().Reconnects; n != 0 {
		t.Errorf("the subscriber reconnected %d times", n)
	}
}

func TestFailedPublishKeepsSubscribers(t *testing.T) {
	f := newFixture(t)
	f.touch("tenant", "a")
	f.start()
	nc := f.connect()
	f.follow(nc)
	// Simulate a delayed message from a previous publisher.
	if _, err := f.asPublisher().Publish(t.Context(), subject("log", "", meta.Bookmark), fmt.Appendf(nil, `{"type":%q,"revision":%d}`, meta.Bookmark, f.revision())); err != nil {
		t.Fatal(err)
	}
	f.touch("tenant", "b")
	if got := f.follow(nc); len(got) != 3 {
		t.Errorf("%+v", got)
	}
	if n := nc.Stats().Reconnects; n != 0 {
		t.Errorf("the subscriber reconnected %d times", n)
	}
}

func TestExistingStreamKeepsConfig(t *testing.T) {
	f := newFixture(t)
	f.touch("tenant", "a", "b")
	f.start()
	before := f.follow(f.connect())
	js := f.asPublisher()
	s, err := js.Stream(t.Context(), meta.EventStream)
	if err != nil {
		t.Fatal(err)
	}
	c := s.CachedInfo().Config
	const customMaxBytes = 64 << 20
	c.MaxBytes = customMaxBytes
	if _, err := js.UpdateStream(t.Context(), c); err != nil {
		t.Fatal(err)
	}
	f.stop()
	f.start()
	f.touch("tenant", "a")
	got := f.follow(f.connect())
	f.expectMatchesLog(got)
	if len(got) != len(before)+1 {
		t.Errorf("%+v", got)
	}
	if s, err = f.asPublisher().Stream(t.Context(), meta.EventStream); err != nil {
		t.Fatal(err)
	}
	if got := s.CachedInfo().Config.MaxBytes; got != customMaxBytes {
		t.Errorf("MaxBytes = %d, want %d", got, customMaxBytes)
	}
}

func TestHealthyWhileStarting(t *testing.T) {
	f := newFixture(t)
	f.config.Registry = prometheus.NewRegistry()
	s, err := New(f.config)
	if err != nil {
		t.Fatal(err)
	}
	if message, err := s.Health(); err != nil || message == "" || s.lastError() == nil {
		t.Errorf("%q %v", message, err)
	}
}

func TestBookmarksPreventFalseGap(t *testing.T) {
	f := newFixture(t)
	f.touch("tenant", "a")
	f.start()
	f.connect()
	for i := range 2*bookmarkEvery + 10 {
		f.touch("session", fmt.Sprint("s-", i%3))
	}
	wait.Until(t, fmt.Sprint("revision ", f.revision(), " is published"), func() (int64, bool) {
		published := f.service.publisher.revision.Load()
		return published, published == f.revision()
	})
	f.stop()
	if err := f.Compact(t.Context(), -time.Hour, bookmarkEvery+1); err != nil {
		t.Fatal(err)
	}
	f.start()
	f.touch("tenant", "b")
	for _, c := range f.follow(f.connect()) {
		if c.Type == meta.Gap {
			t.Error("unexpected GAP")
		}
	}
}

func (f *fixture) revision() (n int64) {
	f.t.Helper()
	if err := f.View(f.t.Context(), func(r store.Reader) error {
		n = r.Revision()
		return nil
	}); err != nil {
		f.t.Fatal(err)
	}
	return n
}

func TestRebuildStream(t *testing.T) {
	for name, corrupt := range map[string]func(path string) error{
		"lost": os.RemoveAll,
		"garbage": func(path string) error {
			return filepath.WalkDir(path, func(path string, d os.DirEntry, err error) error {
				if err != nil || d.IsDir() {
					return err
				}
				return os.WriteFile(path, []byte("garbage"), 0o600)
			})
		},
		"not a directory": func(path string) error {
			return errors.Join(os.RemoveAll(path), os.WriteFile(path, nil, 0o600))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newFixture(t)
			for i := range 20 {
				f.touch("tenant", fmt.Sprint("t-", i%3))
			}
			f.start()
			f.follow(f.connect())
			f.stop()
			if err := corrupt(f.config.Embedded.Dir); err != nil {
				t.Fatal(err)
			}
			f.touch("tenant", "after")
			f.start()
			wait.NoError(t, "the publisher is running", f.lastError)
			f.expectMatchesLog(f.follow(f.connect()))
		})
	}
}

func TestRetriesPortInUse(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	f := newFixture(t)
	f.config.Embedded.Listen = l.Addr().String()
	f.start()
	wait.Until(t, "the publisher reports that the port is in use", func() (string, bool) {
		failure := fmt.Sprint(f.lastError())
		return failure, strings.Contains(failure, "in use")
	})
	f.touch("tenant", "a")
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	f.expectMatchesLog(f.follow(f.connect()))
}

func TestNonLoopbackRequiresTLS(t *testing.T) {
	f := newFixture(t)
	for _, address := range []string{"0.0.0.0:0", ":0", "192.0.2.1:4222", "127.0.0.1", "127.0.0.1:x"} {
		f.config.Embedded.Listen = address
		if _, err := New(f.config); err == nil {
			t.Errorf("%s was accepted", address)
		}
	}
}

func TestSubjectEscaping(t *testing.T) {
	for want, got := range map[string]string{
		"freehold.tenant._.prod":         subject("Tenant", "", "prod"),
		"freehold.nodegroup.prod.w":      subject("NodeGroup", "prod", "w"),
		"freehold.node.a%2Eb.%2A%3E%25_": subject("Node", "a.b", "*>%_"),
		"freehold.node._.%20%C3%A4%0A":   subject("Node", "", " ä\n"),
		"freehold.node.%5F._":            subject("Node", "_", ""),
	} {
		if got != want {
			t.Errorf("%s, want %s", got, want)
		}
	}
}

func TestOwnedByOther(t *testing.T) {
	for _, c := range []struct {
		key, value string
		want       bool
	}{
		{"_nats.ver", "2", false},
		{serverIDKey, "this", false},
		{serverIDKey, "other", true},
		{"freehold.dev/unknown", "other", true},
	} {
		if got := ownedByOther(map[string]string{c.key: c.value}, "this"); got != c.want {
			t.Errorf("%s=%s: got %t, want %t", c.key, c.value, got, c.want)
		}
	}
}
