package notify

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"freehold.dev/freehold/api/meta"
	notifyv1 "freehold.dev/freehold/api/notify"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/notify/delivery"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// faultyStore counts its uses, and fails on demand.
type faultyStore struct {
	store.Store
	full, down    atomic.Bool
	reads, writes atomic.Int64
}

func (s *faultyStore) View(ctx context.Context, f func(store.Reader) error) error {
	s.reads.Add(1)
	if s.down.Load() {
		return store.ErrUnavailable
	}
	return s.Store.View(ctx, f)
}

func (s *faultyStore) Update(ctx context.Context, f func(store.Tx) error) error {
	s.writes.Add(1)
	if s.full.Load() || s.down.Load() {
		return store.ErrFull
	}
	return s.Store.Update(ctx, f)
}

// world is a notifier with fake services, each of which has the URL https://NAME.
type world struct {
	t        *testing.T
	store    *faultyStore
	root     *secrets.Root
	elected  bool
	replica  string
	notifier *Notifier
	stop     func()

	mu           sync.Mutex
	findings     map[string]Finding
	observations int
	faults       map[string]func(context.Context) error
	received     map[string][]delivery.Message
}

func rootKey(t *testing.T, digit string) *secrets.Root {
	root, err := secrets.Parse("test", []byte(strings.Repeat(digit, 64)))
	must(t, err)
	return root
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func inWorld(t *testing.T, test func(*testing.T, *world)) {
	bubble.Test(t, func(t *testing.T) {
		w := &world{
			t: t, store: &faultyStore{Store: testkit.Store(t, channels.Kind)}, root: rootKey(t, "1"), stop: func() {},
			findings: map[string]Finding{}, faults: map[string]func(context.Context) error{}, received: map[string][]delivery.Message{},
		}
		w.restart()
		test(t, w)
	})
}

func (w *world) restart() {
	w.stop()
	w.notifier = New(Config{
		Store: w.store, Sealer: w.root, Logger: slog.New(slog.DiscardHandler), Send: w.send, Observe: w.observe, Elected: w.elected, Replica: w.replica,
	})
	w.stop = testkit.Run(w.t, w.notifier.Run)
}

// crash restarts the notifier without letting it store anything more.
func (w *world) crash() {
	w.store.full.Store(true)
	w.stop()
	w.store.full.Store(false)
	w.restart()
}

func (w *world) observe(context.Context, []string) ([]Finding, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.observations++
	return slices.Collect(maps.Values(w.findings)), nil
}

func (w *world) send(ctx context.Context, url string, m delivery.Message) error {
	service := strings.TrimPrefix(url, "https://")
	w.mu.Lock()
	fault := w.faults[service]
	w.mu.Unlock()
	if fault != nil {
		if err := fault(ctx); err != nil {
			return err
		}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.received[service] = append(w.received[service], m)
	return nil
}

func refuse(context.Context) error { return errors.New("connection refused") }

// after returns a fault that ends with err after d.
func after(d time.Duration, err error) func(context.Context) error {
	return func(ctx context.Context) error {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(d):
			return err
		}
	}
}

func (w *world) setFault(service string, fault func(context.Context) error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.faults[service] = fault
}

func (w *world) set(name string, health meta.Health) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.findings[name] = Finding{ID: name, Name: name, Health: health}
}

// put creates a channel or changes its URL.
func (w *world) put(name, service string) {
	w.t.Helper()
	d := Definition(w.root).(*resource.Definition[channelSpec, channelStatus])
	in := &notifyv1.NotificationChannel{Metadata: meta.Metadata{Name: name}, Spec: channelSpec{URL: "https://" + service}}
	write := d.Create
	if c := w.channel(name); c != nil {
		in.Metadata.ResourceVersion = c.Revision
		write = d.Update
	}
	_, err := write(w.t.Context(), w.store.Store, resource.Request{Name: name}, in)
	must(w.t, err)
}

func (w *world) channel(name string) (c *channel) {
	must(w.t, w.store.Store.View(w.t.Context(), func(r store.Reader) error {
		c, _ = channels.Get(r, name)
		return nil
	}))
	return c
}

// expect lets time pass, compares the titles that a service has received since the last call, and returns the bodies.
func (w *world) expect(d time.Duration, service string, want ...string) (bodies string) {
	w.t.Helper()
	<-time.After(d)
	w.mu.Lock()
	defer w.mu.Unlock()
	var got []string
	for _, m := range w.received[service] {
		got = append(got, strings.TrimPrefix(m.Title, "Freehold: "))
		bodies += m.Body
	}
	delete(w.received, service)
	if diff := cmp.Diff(want, got); diff != "" {
		w.t.Fatalf("messages to %s (-want +got):\n%s", service, diff)
	}
	return bodies
}

func (w *world) expectStatus(name, want string) {
	w.t.Helper()
	<-time.After(time.Millisecond)
	c := w.channel(name)
	ready := meta.FindCondition(c.Status.Conditions, meta.ConditionReady)
	got := fmt.Sprintf("%s %d %s", ready.Status, c.Status.Pending, ready.Message)
	if strings.TrimSpace(got) != want || c.Status.ObservedGeneration != c.Generation {
		w.t.Fatalf("channel %s has the status %q for generation %d of %d, want %q", name, got, c.Status.ObservedGeneration, c.Generation, want)
	}
}

func TestRestartsNeitherLoseNorRepeat(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.put("good", "good")
		w.put("dead", "dead")
		w.setFault("dead", refuse)
		w.set("host", failing)
		w.expect(2*time.Minute, "good", "host is failing")
		w.crash()
		w.expect(10*time.Minute, "good")
		w.set("host", healthy)
		w.crash()
		w.expect(2*time.Minute, "good", "host no longer needs attention")
		w.crash()
		w.expectStatus("dead", "False 2 connection refused")
		w.setFault("dead", nil)
		w.expect(maxRetryDelay, "dead", "host is failing", "host no longer needs attention")
		w.expectStatus("dead", "True 0")
		w.crash()
		w.expect(time.Hour, "good")
		w.expect(0, "dead")
	})
}

func TestShutdownDuringADelivery(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.put("quick", "quick")
		w.put("slow", "slow")
		w.setFault("quick", after(time.Second, nil))
		w.setFault("slow", after(15*time.Second, nil))
		w.set("host", failing)
		<-time.After(patience + interval + time.Millisecond)
		w.expectStatus("quick", "True 1 no message has been sent yet")
		w.restart()
		w.expectStatus("slow", "True 1 no message has been sent yet")
		w.expect(time.Hour, "quick", "host is failing")
		w.expect(0, "slow", "host is failing")
	})
}

func TestHangingChannelDelaysNoOtherAndHasABoundedBacklog(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.put("good", "good")
		w.put("hung", "hung")
		w.setFault("hung", after(30*time.Minute, errors.New("timeout")))
		for i := range maxBacklog + 3 {
			w.set(fmt.Sprint("host", i), failing)
			w.expect(patience+2*interval, "good", fmt.Sprint("host", i, " is failing"))
		}
		w.expectStatus("hung", "False 50 timeout")
		w.put("hung", "repaired")
		var want []string
		for i := range maxBacklog {
			want = append(want, fmt.Sprint("host", i+3, " is failing"))
		}
		contains(t, w.expect(time.Hour, "repaired", append(want, "messages were dropped")...), "missed 3 of", "host0: failing")
	})
}

func TestRejectedMessageDoesNotBlockForever(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.put("ops", "ops")
		w.setFault("ops", refuse)
		w.set("host", failing)
		<-time.After(maxAge + time.Hour)
		w.setFault("ops", nil)
		contains(t, w.expect(time.Hour, "ops", "messages were dropped"), "missed 1 of", "host: failing")
	})
}

func TestFailingStoreIsReported(t *testing.T) {
	for _, replica := range []string{"", "a"} {
		inWorld(t, func(t *testing.T, w *world) {
			w.replica = replica
			w.restart()
			w.put("ops", "ops")
			w.expect(time.Minute, "ops")
			w.store.down.Store(true)
			w.set("store", failing)
			w.expect(time.Hour, "ops", "store is failing")
			w.store.down.Store(false)
			w.expect(2*interval, "ops")
			w.crash()
			w.expect(time.Hour, "ops")
			w.set("store", healthy)
			w.expect(time.Hour, "ops", "store no longer needs attention")
		})
	}
}

func TestLeaderSendsOnlyWhatItHasStored(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.elected = true
		w.restart()
		w.put("ops", "ops")
		w.expect(time.Minute, "ops")
		w.store.full.Store(true)
		w.set("host", failing)
		w.expect(5*time.Minute, "ops")
		w.crash()
		w.expect(time.Hour, "ops", "host is failing")
	})
}

func TestNewChannelLearnsOfOpenProblems(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.set("host", failing)
		w.put("first", "first")
		w.expect(time.Hour, "first", "host is failing")
		w.put("second", "second")
		w.expect(time.Hour, "second", "host is failing")
		w.expect(0, "first")
	})
}

func TestTestMessageSetsTheStatus(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.put("ops", "ops")
		w.setFault("ops", refuse)
		contains(t, fmt.Sprint(w.notifier.test(t.Context(), "ops")), "connection refused")
		w.expectStatus("ops", "False 0 connection refused")
		w.set("notification-channel/ops", failing)
		w.expect(time.Hour, "ops")
		w.expectStatus("ops", "False 0 connection refused")
		w.put("ops", "other")
		w.expectStatus("ops", "True 0 no message has been sent yet")
		must(t, w.notifier.test(t.Context(), "ops"))
		w.expect(0, "other", "test message")
		w.expectStatus("ops", "True 0")
	})
}

func TestCostAtRest(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		uses := func() [3]int64 {
			<-time.After(time.Hour)
			w.mu.Lock()
			defer w.mu.Unlock()
			return [3]int64{w.store.reads.Load(), w.store.writes.Load(), int64(w.observations)}
		}
		if before, later := uses(), uses(); before != later || later[1] != 0 {
			t.Errorf("without a channel, the reads, writes and observations went from %v to %v", before, later)
		}
		w.put("ops", "ops")
		w.set("host", failing)
		if before, later := uses(), uses(); before[0] != later[0] || before[1] != later[1] {
			t.Errorf("without a change, the reads, writes and observations went from %v to %v", before, later)
		}
	})
}

func TestReseal(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.put("ops", "hunter2")
		w.put("dead", "dead")
		w.setFault("dead", refuse)
		_ = w.notifier.test(t.Context(), "dead")
		w.expectStatus("dead", "False 0 connection refused")
		w.stop()

		old, next := w.root, rootKey(t, "2")
		rotate := func(tx store.Tx) error {
			return Reseal(tx, func(sealed []byte, purpose string) ([]byte, error) {
				plain, err := old.Unseal(sealed, purpose)
				if bytes.Contains(sealed, []byte("hunter2")) {
					t.Error("the URL is stored in the clear")
				}
				return next.Seal(plain, purpose), err
			})
		}
		must(t, w.store.Update(t.Context(), rotate))
		contains(t, fmt.Sprint(w.store.Update(t.Context(), rotate)), "notification channel dead") // the old key no longer fits
		w.root = next
		w.restart()
		w.expectStatus("dead", "False 0 connection refused")
		must(t, w.notifier.test(t.Context(), "ops"))
		w.expect(0, "hunter2", "test message")
	})
}
