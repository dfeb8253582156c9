// Package notify tells people what needs attention. It defines the NotificationChannel kind.
//
// A [Notifier] observes the health of objects and server components. Its tracker groups the problems by cause, and
// decides when to report them and their recovery. Each channel has an outbox from which the messages are delivered.
//
// The tracker and the outboxes are stored together, before a delivery starts and after it ends. A message is
// therefore repeated only if the server dies during its delivery. The notifier works from memory while the store
// fails, so that it can report that too; a restart before the store recovers repeats those messages.
package notify

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"sync"
	"time"

	notifyv1 "freehold.dev/freehold/api/notify"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/notify/delivery"
)

const (
	storeTimeout = 5 * time.Second
	// stopGrace is how long deliveries may continue after a shutdown has begun.
	stopGrace = 2 * time.Second
)

// Config holds the dependencies of a [Notifier].
type Config struct {
	Store  store.Store
	Sealer Sealer
	Logger *slog.Logger
	Send   delivery.Func
	// Observe returns what needs attention, and the health of the tracked subjects that still exist.
	// With an error, it returns what it could observe.
	Observe func(ctx context.Context, tracked []string) ([]Finding, error)
	// Origin names the server in messages.
	Origin string

	// Replica is set for a notifier that observes only the replica of that name. It has outboxes of its
	// own, and leaves the status of the channels to the leader.
	Replica string
	// Elected is set if another process takes over when this one cannot write to the store. The notifier
	// then sends nothing that it has not stored, because its successor would repeat it.
	Elected bool
}

// Notifier reports problems to all channels. Without channels, it does nothing.
type Notifier struct {
	config Config
	// tests carries the outcomes of test messages to Run.
	tests chan attempt
}

// New returns a notifier.
func New(config Config) *Notifier {
	return &Notifier{config: config, tests: make(chan attempt, 16)}
}

type testInput struct {
	Name string `path:"name" doc:"The channel's name."`
}

// Register adds the route that sends a test message.
func (n *Notifier) Register(api *rest.API) {
	rest.Register(api, rest.Operation{
		Method: http.MethodPost, Path: notifyv1.ChannelsPath + "/{name}/test", ID: "test-notification-channel", Access: rest.Admin,
		Summary: "Send a test message", Tags: []string{"Notification channels"},
		Description: "Waits until the service has accepted the message. Returns 409 with the cause if it has not.",
	}, func(ctx context.Context, in *testInput) (*struct{}, error) {
		return &struct{}{}, n.test(ctx, in.Name)
	})
}

func (n *Notifier) test(ctx context.Context, name string) error {
	var c *channel
	err := n.config.Store.View(ctx, func(r store.Reader) (err error) {
		c, err = channels.Get(r, name)
		return err
	})
	if errors.Is(err, store.ErrNotFound) {
		return rest.NotFound("notification channel %q not found", resource.Truncate(name))
	}
	if err != nil {
		return fmt.Errorf("read notification channel: %w", err)
	}
	err = n.send(ctx, c, delivery.Message{Title: "Freehold: test message", Body: "This channel works. It will tell you what needs attention."})
	if ctx.Err() != nil {
		return ctx.Err()
	}
	select {
	case n.tests <- attempt{channel: c, err: err}:
	default: // only the status would have changed
	}
	if err != nil {
		return rest.Conflict("cannot deliver a message through notification channel %q: %s", name, err)
	}
	return nil
}

func (n *Notifier) send(ctx context.Context, c *channel, m delivery.Message) error {
	url, err := unsealURL(c, n.config.Sealer)
	if err != nil {
		return err
	}
	m.Body += fmt.Sprintf("\n\nSent by Freehold on %s to the channel %s.\n", n.config.Origin, c.Name)
	return n.config.Send(ctx, url, m)
}

// record is the stored state of a notifier.
type record struct {
	Problems map[string]*problem `json:"problems,omitempty"`
	Outboxes map[string]*outbox  `json:"outboxes,omitempty"` // by the UID of the channel
}

// session is one call of [Notifier.Run]. Only that call's goroutine uses it.
type session struct {
	*Notifier
	tracker  *tracker // nil until the record has been read
	outboxes map[string]*outbox
	// saved is the encoding of the stored record.
	saved []byte
	// stale is set if the channels must be read again, and failing if the last use of the store failed.
	stale, failing bool
	// inFlight counts the deliveries that have yet to send their outcome to attempts.
	inFlight int
	attempts chan attempt
}

// Run reports problems until ctx is done.
func (n *Notifier) Run(ctx context.Context) error {
	// lasting outlives ctx, so that a shutdown can finish and record the deliveries in progress.
	lasting := context.WithoutCancel(ctx)
	sending, abort := context.WithCancel(lasting)
	defer abort()
	ctx, cancel := context.WithCancel(ctx)
	var watcher sync.WaitGroup
	defer watcher.Wait()
	defer cancel()
	changed := make(chan struct{}, 1)
	watcher.Go(func() { n.watch(ctx, changed) })

	s := &session{Notifier: n, attempts: make(chan attempt)}
	var tick <-chan time.Time
	for {
		select {
		case <-ctx.Done():
			defer time.AfterFunc(stopGrace, abort).Stop()
			s.drain(lasting, sending)
			return nil
		case <-changed:
			s.stale = true
		case a := <-s.attempts:
			s.finish(a)
		case a := <-n.tests:
			s.stale = true // the channel may be new
			_ = s.load(ctx)
			s.finish(a)
		case <-tick:
			tick = nil
			s.observe(ctx)
		}
		stored := s.synchronize(ctx)
		if ctx.Err() == nil && (stored || !n.config.Elected) {
			s.deliver(sending)
		}
		if tick == nil && (len(s.outboxes) > 0 || !stored) {
			tick = time.After(interval)
		}
	}
}

// watch signals changed at first, and whenever a channel may have changed.
func (n *Notifier) watch(ctx context.Context, changed chan<- struct{}) {
	for {
		if w, err := n.config.Store.Watch(ctx, 0, store.Query{Kind: channels.Kind.Name}); err == nil {
			for _, err := w.Next(ctx); err == nil; _, err = w.Next(ctx) {
				select {
				case changed <- struct{}{}:
				default:
				}
			}
			w.Close()
		}
		select { // the store's health check reports the error
		case <-ctx.Done():
			return
		case <-time.After(interval):
		}
	}
}

func (s *session) observe(ctx context.Context) {
	if len(s.outboxes) == 0 {
		return
	}
	limited, cancel := context.WithTimeout(ctx, interval)
	defer cancel()
	findings, err := s.config.Observe(limited, s.tracker.ids())
	if ctx.Err() != nil {
		return
	}
	now := time.Now()
	s.tracker.observe(findings, err == nil, now)
	for _, o := range s.outboxes {
		o.catchUp(s.tracker, now)
	}
	for _, m := range s.tracker.announce(now) {
		s.config.Logger.Info("notifying", "title", m.Title)
		for _, o := range s.outboxes {
			o.add(m)
		}
	}
}

// deliver starts the deliveries that are due, at most one for each channel.
func (s *session) deliver(ctx context.Context) {
	for _, o := range s.outboxes {
		m := o.next(time.Now())
		if m == nil {
			continue
		}
		o.sending = true
		s.inFlight++
		a := attempt{channel: o.channel, message: m}
		go func() {
			a.err = s.send(ctx, a.channel, m.Message)
			s.attempts <- a
		}()
	}
}

func (s *session) finish(a attempt) {
	if a.message != nil {
		s.inFlight--
	}
	o := s.outboxes[a.channel.UID]
	if o == nil {
		return
	}
	if a.err != nil && o.Error == "" {
		s.config.Logger.Warn("cannot deliver a notification", "channel", a.channel.Name, "error", a.err)
	}
	o.finish(a, time.Now())
}

// drain waits for the deliveries in progress, which end when sending is done, and stores the result.
func (s *session) drain(ctx, sending context.Context) {
	for s.inFlight > 0 {
		a := <-s.attempts
		if a.err != nil && sending.Err() != nil {
			s.inFlight-- // not the channel's fault
			continue
		}
		s.finish(a)
	}
	if err := s.save(ctx); err != nil {
		s.config.Logger.Warn("cannot store the state of notifications; some may be repeated", "error", err)
	}
}

// synchronize reads and writes what has changed, and reports whether it has succeeded.
func (s *session) synchronize(ctx context.Context) bool {
	err := errors.Join(s.load(ctx), s.save(ctx))
	if err != nil && !s.failing && ctx.Err() == nil {
		s.config.Logger.Warn("cannot store the state of notifications; will retry", "error", err)
	}
	s.failing = err != nil
	return err == nil
}

func (s *session) blobName() string {
	if s.config.Replica != "" {
		return "notifications/replicas/" + s.config.Replica
	}
	return "notifications/server"
}

// load reads the channels if they are stale and, the first time, the record.
func (s *session) load(ctx context.Context) error {
	if !s.stale {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, storeTimeout)
	defer cancel()
	var all []*channel
	err := s.config.Store.View(ctx, func(r store.Reader) (err error) {
		if all, _, err = channels.List(r, store.Query{}); err != nil || s.tracker != nil {
			return err
		}
		s.saved, err = r.Blob(s.blobName())
		if errors.Is(err, store.ErrNotFound) {
			return nil
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("read notification channels: %w", err)
	}
	s.stale = false
	if s.tracker == nil {
		s.restore()
	}
	outboxes := map[string]*outbox{}
	for _, c := range all {
		o := s.outboxes[c.UID]
		if o == nil {
			o = &outbox{}
		}
		o.setChannel(c)
		outboxes[c.UID] = o
	}
	s.outboxes = outboxes
	if len(outboxes) == 0 {
		s.tracker = newTracker(nil, time.Now())
	}
	return nil
}

// restore decodes s.saved. If that is damaged, repeating some messages is better than sending none.
func (s *session) restore() {
	var r record
	if len(s.saved) > 0 {
		if err := json.Unmarshal(s.saved, &r); err != nil {
			s.config.Logger.Error("discarding the damaged state of notifications", "error", err)
			r = record{}
		}
	}
	s.tracker = newTracker(r.Problems, time.Now())
	s.outboxes = r.Outboxes
}

// save stores the record and the status of the channels, if they have changed.
func (s *session) save(ctx context.Context) error {
	if s.tracker == nil {
		return nil
	}
	data, err := s.encode()
	if err != nil {
		return fmt.Errorf("encode the state of notifications: %w", err)
	}
	statuses := map[*channel]channelStatus{}
	for _, o := range s.outboxes {
		if status := o.status(time.Now()); s.config.Replica == "" && !resource.EqualJSON(status, o.channel.Status) {
			statuses[o.channel] = status
		}
	}
	if bytes.Equal(data, s.saved) && len(statuses) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, storeTimeout)
	defer cancel()
	err = s.config.Store.Update(ctx, func(tx store.Tx) error {
		for c, status := range statuses {
			if err := setStatus(tx, c, status); err != nil {
				return fmt.Errorf("set the status of notification channel %s: %w", c.Name, err)
			}
		}
		if data == nil {
			return tx.DeleteBlob(s.blobName())
		}
		return tx.PutBlob(s.blobName(), data)
	})
	if err != nil {
		s.saved = []byte("unknown") // the write may have been committed
		return fmt.Errorf("write the state of notifications: %w", err)
	}
	s.saved = data
	s.stale = s.stale || len(statuses) > 0
	return s.load(ctx)
}

// encode returns the record, or nil if there is nothing to remember.
func (s *session) encode() ([]byte, error) {
	r := record{Problems: s.tracker.stored(), Outboxes: s.outboxes}
	keep := len(r.Problems) > 0
	for _, o := range s.outboxes {
		// Nothing would delete the record of a replica that has been removed, so an idle one has none.
		keep = keep || s.config.Replica == "" || len(o.Messages) > 0 || o.Dropped > 0
	}
	if !keep {
		return nil, nil
	}
	return json.Marshal(r)
}

// setStatus does nothing if the channel has been deleted or has got another URL since seen was read.
func setStatus(tx store.Tx, seen *channel, status channelStatus) error {
	c, err := channels.Get(tx, seen.Name)
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	if err != nil || c.UID != seen.UID || c.Generation != seen.Generation {
		return err
	}
	c.Status = status
	return channels.Update(tx, c)
}
