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

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestChangesArePublishedInOrder(t *testing.T) {
	f := newFixture(t)
	f.touch("tenant", "before") // the first revision there is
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
	f.touch("session", "s") // nobody is told of these
	f.touch("group", "prod/workers", "other/workers")
	f.update(func(tx store.Tx) error {
		_, err := tx.Delete("tenant", "before", 0)
		return errors.Join(err, touch(tx, "session", "s"))
	})
	f.same(f.follow(nc))
	m := wait.Receive(t, "a message for the subscriber", live)
	var c client.Change
	if err := json.Unmarshal(m.Data, &c); err != nil {
		t.Fatal(err)
	}
	if m.Subject != "freehold.nodegroup.prod.workers" || c.Type != client.Added || c.Kind != "NodeGroup" || c.Scope != "prod" || c.Name != "workers" || c.UID == "" {
		t.Errorf("%s: %s", m.Subject, m.Data)
	}
	if strings.Contains(string(m.Data), "secret") {
		t.Errorf("the object's spec is told: %s", m.Data)
	}
	if err := sub.Unsubscribe(); err != nil {
		t.Error(err)
	}

	f.stop()
	f.touch("tenant", "while", "stopped")
	f.start()
	f.touch("tenant", "after")
	f.same(f.follow(f.connect()))
}

func TestOnlyWhoThePlaneKnowsFollowsIt(t *testing.T) {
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
	f.same(f.follow(nc))
	url := "nats://" + f.service.Address()
	for name, o := range map[string]nats.Option{
		"nobody":            func(*nats.Options) error { return nil },
		"another token":     nats.Token("guessed"),
		"the plane's name":  nats.UserInfo(planeUser, ""),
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
	if _, err := js.CreateOrUpdateConsumer(t.Context(), client.EventStream, jetstream.ConsumerConfig{Durable: "mine", FilterSubject: "freehold.tenant.>"}); err != nil {
		t.Errorf("a follower may not have a consumer: %v", err)
	}
	revoked.Store(true)
	wait.Receive(t, "the connection of the revoked token is closed", gone)
}

func TestACompactedLogIsToldToFollowers(t *testing.T) {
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
		t.Fatalf("%d are kept, told were %+v", len(kept), got)
	}
	if gap := got[len(before)]; gap != (client.Change{Type: client.Gap, Revision: kept[0].Revision - 1}) {
		t.Errorf("%+v", gap)
	}
	f.same(got[len(before)+1:])
}

func TestAnOldStoreGoesOnBehindItsStream(t *testing.T) {
	f := newFixture(t)
	for range 5 {
		f.touch("tenant", "a")
	}
	f.start()
	before := f.follow(f.connect())
	f.stop()
	// The store of a backup, beside the stream of today.
	f.use(testkit.StoreIn(t, filepath.Join(f.folder, "backup"), logged...))
	f.config.Embedded.Folder = filepath.Join(f.folder, "nats")
	f.touch("tenant", "a")
	f.start()
	nc := f.connect()
	wait.NoError(t, "the publisher is running", f.trouble)
	restored := f.revision()
	f.touch("tenant", "b")
	got := f.follow(nc)
	if len(got) != len(before)+2 || got[len(before)] != (client.Change{Type: client.Gap, Revision: restored}) || got[len(before)+1].Name != "b" {
		t.Errorf("%+v", got[len(before):])
	}
	if n := nc.Stats().Reconnects; n != 0 {
		t.Errorf("the follower had to connect again %d times", n)
	}
}

func TestFollowersStayConnectedWhenAPublishIsRefused(t *testing.T) {
	f := newFixture(t)
	f.touch("tenant", "a")
	f.start()
	nc := f.connect()
	f.follow(nc)
	// As one that a publisher before this one had on its way, and that arrives only now.
	if _, err := f.inside().Publish(t.Context(), subject("log", "", client.Bookmark), fmt.Appendf(nil, `{"type":%q,"revision":%d}`, client.Bookmark, f.revision())); err != nil {
		t.Fatal(err)
	}
	f.touch("tenant", "b")
	if got := f.follow(nc); len(got) != 3 {
		t.Errorf("%+v", got)
	}
	if n := nc.Stats().Reconnects; n != 0 {
		t.Errorf("the follower had to connect again %d times", n)
	}
}

func TestAStreamOfAFormerReleaseGetsTheLimitOfToday(t *testing.T) {
	f := newFixture(t)
	f.touch("tenant", "a", "b")
	f.start()
	before := f.follow(f.connect())
	js := f.inside()
	s, err := js.Stream(t.Context(), client.EventStream)
	if err != nil {
		t.Fatal(err)
	}
	c := s.CachedInfo().Config
	c.MaxBytes = formerMaxBytes
	if _, err := js.UpdateStream(t.Context(), c); err != nil {
		t.Fatal(err)
	}
	f.stop()
	f.start()
	f.touch("tenant", "a")
	got := f.follow(f.connect())
	f.same(got)
	if len(got) != len(before)+1 {
		t.Errorf("%+v", got)
	}
	if s, err = f.inside().Stream(t.Context(), client.EventStream); err != nil {
		t.Fatal(err)
	}
	if now := s.CachedInfo().Config.MaxBytes; now != maxBytes {
		t.Errorf("the stream takes %d bytes, want %d", now, maxBytes)
	}
}

func TestToBeStartedIsNoFailure(t *testing.T) {
	f := newFixture(t)
	f.config.Registry = prometheus.NewRegistry()
	s, err := New(f.config)
	if err != nil {
		t.Fatal(err)
	}
	if message, err := s.Health(); err != nil || message == "" || s.failure() == nil {
		t.Errorf("%q %v", message, err)
	}
}

// What nobody follows leaves a trace now and then, or the log would seem to have lost something.
func TestALongSilenceIsNoGap(t *testing.T) {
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
		if c.Type == client.Gap {
			t.Error("a gap is told, and nothing is missing")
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

func TestALostOrDamagedFolderIsMadeAgainFromTheLog(t *testing.T) {
	for name, harm := range map[string]func(path string) error{
		"lost": os.RemoveAll,
		"garbage": func(path string) error {
			return filepath.WalkDir(path, func(path string, d os.DirEntry, err error) error {
				if err != nil || d.IsDir() {
					return err
				}
				return os.WriteFile(path, []byte("what was here is gone"), 0o600)
			})
		},
		"no folder": func(path string) error {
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
			if err := harm(f.config.Embedded.Folder); err != nil {
				t.Fatal(err)
			}
			f.touch("tenant", "after")
			f.start()
			wait.NoError(t, "the publisher is running", f.trouble)
			f.same(f.follow(f.connect()))
		})
	}
}

func TestAPortThatIsTakenHoldsUpNothing(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	f := newFixture(t)
	f.config.Embedded.Listen = l.Addr().String()
	f.start()
	wait.Until(t, "the publisher reports that the port is in use", func() (string, bool) {
		failure := fmt.Sprint(f.trouble())
		return failure, strings.Contains(failure, "in use")
	})
	f.touch("tenant", "a")
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	f.same(f.follow(f.connect()))
}

func TestOtherMachinesNeedTLS(t *testing.T) {
	f := newFixture(t)
	for _, address := range []string{"0.0.0.0:0", ":0", "192.0.2.1:4222", "127.0.0.1", "127.0.0.1:x"} {
		f.config.Embedded.Listen = address
		if _, err := New(f.config); err == nil {
			t.Errorf("%s is taken", address)
		}
	}
}

func TestSubjectsHoldEveryName(t *testing.T) {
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
